"""A recovery that fails names the member that caused it."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from runtime.worker import test_elastic_run as replicas
from runtime.worker import test_pooled_faults as pooled
from shoal.core.decisions import decide_at_leader, pack_object
from shoal.core.world import Payload, Tag, World
from shoal.elastic import meeting
from shoal.elastic.meeting import EpochMeeting
from shoal.errors import Late, PeerError
from shoal.job import Job
from shoal.runtime.loop.run import Run
from shoal.simulation.virtual.faults import Arrive
from shoal.simulation.virtual.simulation import Simulation

pytestmark = pytest.mark.system


@pytest.fixture
def blamed(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The members that were excluded for a late or malformed message."""
    peers: list[str] = []
    exclude = Run._exclude

    async def recording(run: Run, error: PeerError) -> None:
        peers.append(error.peer)
        await exclude(run, error)

    monkeypatch.setattr(Run, "_exclude", recording)
    return peers


def test_a_late_report_is_not_blamed_on_the_leader(
    make_job: Callable[..., Job], monkeypatch: pytest.MonkeyPatch, blamed: list[str]
) -> None:
    delays = {"p0000": 1.0, "p0002": 1000.0}
    reports = EpochMeeting.reports

    async def delayed(self: EpochMeeting, *arguments: Any) -> Any:
        await self._world.sleep(delays.pop(self._world.me, 0.0))
        return await reports(self, *arguments)

    monkeypatch.setattr(EpochMeeting, "reports", delayed)
    replicas.train(make_job(*replicas.RUN, "run.steps=2", replicas.ALL_REDUCE), 3)
    assert set(blamed) == {"p0002"}


@pytest.mark.quick
def test_a_late_contribution_to_a_decision_is_not_blamed_on_the_leader() -> None:
    delays = {"p0000": 1.0, "p0001": 0.0, "p0002": 9.0, "p0003": 1000.0}
    errors: list[Late] = []

    async def program(world: World) -> None:
        await world.sleep(delays[world.me])
        try:
            await decide_at_leader(world, world.peers, Tag("x"), {}, lambda contributions: {})
        except Late as error:
            errors.append(error)

    Simulation(replicas.crowd(4), wait_deadline=10.0).run(program, return_exceptions=True)
    assert errors[0].peer == "p0003"


@pytest.mark.parametrize("fault", ["unreadable", "other members"])
def test_a_bad_plan_is_blamed_on_its_planner(
    make_job: Callable[..., Job], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, blamed: list[str], fault: str
) -> None:
    """The leader has just joined, so another member plans."""
    orders = count()

    def spoiled(world: World, decision: dict[str, Any]) -> Payload:
        if next(orders) == 1:
            plan = "{}" if fault == "unreadable" else decision["order"]["plan"].replace(pooled.C, pooled.E)
            decision = decision | {"order": decision["order"] | {"plan": plan}}
        return pack_object(world, decision)

    monkeypatch.setattr(meeting, "pack_object", spoiled)
    pooled.train(make_job(*pooled.RUN, "run.steps=20"), tmp_path, Arrive(pooled.A, 0.05), first=(pooled.B, pooled.C))
    assert set(blamed) == {pooled.B}
