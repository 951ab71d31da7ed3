"""Which commands inhibit idle sleep. The inhibitor and the commands' work are mocks."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path

import pytest

from shoal.club.lending.protocol import STANDING
from shoal.launcher import launch, lending
from shoal.launcher.internal import elastic, fixed
from shoal.launcher.spec import Elastic, JobSource, JoinSource, LaunchSpec, Local, Simulation
from shoal.transport.peering.address import Address
from shoal.transport.peering.invitation import Contact, RunCredentials
from shoal.transport.peering.keys import peer_name
from shoal.utils import system


@pytest.fixture
def inhibitors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The reasons of those that are held at the moment."""
    held = list[str]()

    @contextmanager
    def awake(reason: str) -> Iterator[None]:
        held.append(reason)
        yield
        held.remove(reason)

    for kind in ("CONFIG", "CACHE", "STATE"):
        monkeypatch.setenv(f"XDG_{kind}_HOME", str(tmp_path / kind.lower()))
    monkeypatch.setattr(system, "awake", awake)
    return held


@pytest.mark.parametrize(("placement", "count"), [(Local(), 1), (Elastic(), 1), (Simulation(), 0)])
def test_only_a_real_run_keeps_its_machine_awake(tmp_path, monkeypatch, inhibitors, placement, count) -> None:
    monkeypatch.setattr(launch, "_preloaded_modules", lambda spec: ())
    monkeypatch.setattr(launch, "fork_server", lambda *_: nullcontext())
    monkeypatch.setattr(fixed, "train", lambda *_: len(inhibitors))
    monkeypatch.setattr(elastic, "host", lambda *_: len(inhibitors))
    spec = LaunchSpec(source=JobSource(path=tmp_path / "job.toml"), placement=placement)
    assert launch.launch(spec, lambda event: None) == count
    assert not inhibitors


def test_a_lent_machine_stays_awake_while_it_waits(tmp_path, monkeypatch, inhibitors) -> None:
    while_serving = list[str]()

    async def serve(*_: object) -> None:
        while_serving.extend(inhibitors)

    monkeypatch.setattr(lending.Lender, "serve", serve)
    host = Contact(peer=peer_name("host", bytes(32)), address=str(Address(bytes(32))))
    standing = RunCredentials.new().invite(expires=STANDING, contacts=[host])
    spec = LaunchSpec(source=JoinSource(invitation=str(standing)), placement=Elastic(), runs=tmp_path)
    assert lending.lend(spec, 1000, lambda report: None, as_json=False) == 0
    assert (while_serving, inhibitors) == (["this machine is lent"], [])
