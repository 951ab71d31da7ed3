"""Peers compare Shoal's protocol and torch's release, not package versions and builds."""

from __future__ import annotations

import pytest
import torch
from torch.distributed import HashStore

import shoal
from shoal.errors import UserError
from shoal.processes.external import torchrun
from shoal.runtime.step import handshake
from shoal.runtime.step.handshake import Hello, brief, judge, refuse_mismatch
from shoal.transport import _protocol as transport

pytestmark = pytest.mark.system


def hello(*, package: str = "0.2.0", protocol: int = 2, build: str = "2.13.0+cpu", plan: str = "p") -> Hello:
    """Of a peer that has these versions installed."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(shoal, "__version__", package)
        patch.setattr(handshake, "PROTOCOL", protocol)
        patch.setattr(torch, "__version__", build)
        return Hello(plan=plan, corpus="c", engine=handshake.engine(), checkpoints=(), model=())


@pytest.mark.parametrize("other", [hello(package="0.2.7"), hello(build="2.13.0+cu130"), hello(build="2.13.1")])
def test_other_patch_levels_and_builds_train_together(other: Hello) -> None:
    assert not judge({"a": hello(), "b": other})["problem"]
    assert brief(hello()) == brief(other)


RELEASED = Hello(plan="q", corpus="c", engine="shoal 0.1.0, torch 2.13.0+cpu, Python 3.11.7", checkpoints=(), model=())


@pytest.mark.parametrize(
    ("other", "named"),
    [
        (hello(protocol=3, plan="q"), "protocol 3"),
        (hello(build="2.12.0+cpu", plan="q"), "torch 2.12"),
        (RELEASED, "shoal 0.1.0"),
    ],
)
def test_a_version_mismatch_is_reported_before_other_differences(other: Hello, named: str) -> None:
    problem = judge({"a": hello(), "b": other})["problem"]
    assert "protocol 2 with torch 2.13" in problem and named in problem
    with pytest.raises(UserError, match=f"another version: .*{named}.* there, shoal protocol 2"):
        refuse_mismatch(brief(hello()), brief(other), "b")


def test_a_released_peer_is_refused_when_it_connects() -> None:
    released = transport.Hello(run="r", peer="b", digest="q", version=1)
    why = transport.refusal(transport.Hello(run="r", peer="a", digest="p"), released)
    assert why == f"it uses protocol version 1, this peer {shoal.PROTOCOL}; install one version of Shoal"


def test_the_first_rank_checks_the_others_before_it_gives_them_the_job(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torchrun, "ANSWER_SECONDS", 0.0)
    store = HashStore()
    store.set("protocol/1", str(shoal.PROTOCOL))
    torchrun.check_protocols(store, 2)
    with pytest.raises(UserError, match=r"rank 2 names no protocol version; rank 0 uses"):
        torchrun.check_protocols(store, 3)
    store.set("protocol/2", "99")
    with pytest.raises(UserError, match="rank 2 uses protocol version 99"):
        torchrun.check_protocols(store, 3)
