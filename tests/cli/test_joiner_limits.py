"""A friend whose machine has less memory or fewer libraries than the host's."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable

import pytest

from cli.test_joining import (  # noqa: F401 - fixtures
    INSIDE,
    JOB,
    NO_STANDBY,
    Machine,
    gate,
    machines,
    node_a,
    started,
    until,
)
from forks import Program
from offline import CLONE_NEWNET
from pacing import Gate
from shoal.data.tokenizer import save_bytes
from shoal.devices.heap import build_data_bytes
from shoal.processes.logs import read_events
from shoal.utils.installation import install_command

pytestmark = pytest.mark.system
# ruff: noqa: F811 - fixtures


GATED = "import pacing; pacing.install()\n"


def join(machine: Machine, invitation: str, prelude: str) -> Program:
    code = prelude + INSIDE.format(flag=CLONE_NEWNET)
    argv = [sys.executable, "-c", code, machine._network, "join", invitation, "--name", machine.home.name, "--json"]
    return Program(argv, cwd=machine.home, environment=machine.environment, lean=True)


def data_limit(nbytes: float) -> str:
    nbytes += build_data_bytes()
    return f"import resource; resource.setrlimit(resource.RLIMIT_DATA, ({int(nbytes)}, {int(nbytes)}))"


def test_a_friend_with_less_memory_takes_smaller_micro_batches_or_is_told_its_need(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program], gate: Gate
) -> None:
    """The logits of the host's micro-batch, with their gradients, take about 1 GB."""
    job = JOB.replace("heads = 1", "heads = 1, vocab = 160000").replace("size = 8\nmicro = 4", "size = 32\nmicro = 32")
    (node_a.home / "job.toml").write_text(job.replace("log_every = 2", "log_every = 1\neval_every = 2"))
    gate.hold(0)
    started.append(hosting := node_a.start("host", "job.toml", "--name", "node-a", "--json"))
    invitation = until(hosting, "invitation")["invitation"]

    node_b = machines("node-b")
    started.append(joining := join(node_b, invitation, GATED + NO_STANDBY + data_limit(1e9)))
    start = until(joining, "start")
    assert len(start["peers"]) == 2
    hosting.kill()  # now it computes the whole batch, and evaluates
    until(joining, "members")
    gate.hold(start["first_step"] // 2 * 2 + 2)
    for kind in ("step", "eval"):
        until(joining, kind)
    assert 0 < json.loads((node_b.home / "runs/tiny-open/1/plan.json").read_text())["micro"] < 32
    events = read_events(next((node_b.home / "runs/tiny-open/1/events").iterdir()))
    cached = sum(path.stat().st_size for path in (node_b.home / "cache" / "shoal").iterdir())
    assert [cached < event.fields["bytes"] < 2 * cached for event in events if event.kind == "fetched"] == [True]

    invitation = json.loads(node_b.run("invite", "--json"))["invitation"]
    started.append(refused := join(machines("node-c"), invitation, data_limit(5.4e8)))
    said = refused.communicate()[1]
    assert re.search(
        r"this run needs up to [\d.]+ [MG]B of memory, more than the 20 MB of a worker here; .*`shoal join`", said
    )
    assert refused.returncode == 2, said


def test_a_friend_without_a_library_is_told_to_install_it_and_join_again(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program]
) -> None:
    pytest.importorskip("tokenizers", reason="needs shoal[hf]")
    save_bytes(node_a.home)
    started.append(hosting := node_a.start("host", "job.toml", "--set", "data.tokenizer=tokenizer.json", "--json"))
    node_b = machines("node-b")
    started.append(
        refused := join(
            node_b, until(hosting, "invitation")["invitation"], "import sys; sys.modules['tokenizers'] = None"
        )
    )
    said = refused.communicate()[1]
    assert f"not installed here: tokenizers; {install_command('hf')}, then repeat `shoal join`" in said
    assert refused.returncode == 2
    assert [path.suffix for path in (node_b.home / "cache" / "shoal").iterdir()] == [".job"]
