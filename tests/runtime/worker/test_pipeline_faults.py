"""A stage that dies or freezes is named by the others, whenever it happens; nothing hangs."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from runtime.worker.networks import PERCEPTRON
from runtime.worker.pipelines import BASE, planned, route
from shoal import cluster as clusters
from shoal.core.world import World
from shoal.errors import PeerError, PeerLost
from shoal.job import load
from shoal.planners import Draft
from shoal.runtime.worker.worker import assemble
from shoal.simulation.virtual.faults import Crash, Delay, Freeze
from shoal.simulation.virtual.simulation import Simulation
from soak import some

pytestmark = pytest.mark.system

PEERS = ("worker-0", "worker-1", "worker-2")
STEPS = 3


def run(job_file: Path, **settings: Any) -> tuple[dict[str, Any], Simulation]:
    """How each of three devices ends, of which the first has two stages, and when it did each step."""
    job = load(job_file, (*BASE, *PERCEPTRON, "batch={size=5, micro=2}"))
    plan = planned(job, 3, lambda n: Draft(routes=(route(5, [0, 1, 0, 2], [1, 2, 3], n),), micro=2))

    async def program(world: World) -> None:
        parts = assemble(world, job, plan)
        for t in range(STEPS):
            await parts.trainer.step(t)
            world.event("done", step=t)
        await parts.mixing.settle()

    simulation = Simulation(clusters.local(3, islands=2), seed=0, threads=1, **settings)
    return simulation.run(program, peers=plan.peers, return_exceptions=True), simulation


@pytest.mark.parametrize("dead", PEERS)
def test_a_stage_that_dies_is_named_with_the_step_that_needed_it(job_file: Path, dead: str) -> None:
    """At several moments of the run, with messages that come late."""
    late = Delay(2e-4, seed=5)
    _, whole = run(job_file, faults=[late])
    ends = [event.at for event in whole.traces[dead].events if event.kind == "done"]
    assert len(ends) == STEPS
    for k in some(range(12), 4):
        at = ends[-1] * (k + 0.5) / 15  # at the very end it has sent all that others need
        outcomes, _ = run(job_file, faults=[late, Crash(dead, at=at)])
        step = sum(end <= at for end in ends)
        for peer in PEERS:
            if peer != dead:
                error = outcomes[peer]
                assert isinstance(error, PeerLost) and repr(dead) in str(error), (k, peer, error)
                assert abs(error.step - step) <= 1, (k, peer, error)  # neighbours are up to a step apart
                assert error.peer == dead or "has failed: PeerLost" in str(error)
        assert any(error.peer == dead for peer, error in outcomes.items() if peer != dead)


@pytest.mark.parametrize("frozen", PEERS)
def test_a_stage_that_freezes_is_named_after_the_deadline(job_file: Path, frozen: str) -> None:
    _, whole = run(job_file)
    freeze = Freeze(frozen, at=whole.now / 2, seconds=1000.0)
    outcomes, simulation = run(job_file, faults=[freeze], peer_deadline=3.0, wait_deadline=5.0)
    others = [error for peer, error in outcomes.items() if peer != frozen]
    assert all(isinstance(error, PeerError) for error in outcomes.values())
    assert any(error.peer == frozen and "silent for 3 s" in str(error) for error in others)
    assert simulation.now < 1010.0


@pytest.mark.parametrize("frozen", PEERS)
def test_a_frozen_stage_ends_the_others_long_before_the_deadline_of_a_wait(job_file: Path, frozen: str) -> None:
    """Who waits for a third stage learns that it has given up, though its last messages lie before the frozen one."""
    _, whole = run(job_file)
    for share in some((0.1, 0.3, 0.5, 0.7), 2):
        freeze = Freeze(frozen, at=whole.now * share, seconds=1000.0)
        outcomes, _ = run(job_file, faults=[freeze], peer_deadline=3.0)
        assert all(isinstance(outcomes[peer], PeerError) for peer in PEERS)
        notes = [note for peer in PEERS if peer != frozen for note in outcomes[peer].__notes__]
        ends = [float(note.rpartition(" at ")[2].removesuffix(" s")) for note in notes]
        assert len(ends) == 2 and max(ends) < 3.1


def test_a_short_freeze_only_delays_the_run(job_file: Path) -> None:
    _, whole = run(job_file)
    outcomes, simulation = run(job_file, faults=[Freeze("worker-1", at=whole.now / 2, seconds=2.0)])
    assert all(outcome is None for outcome in outcomes.values())
    assert simulation.now == pytest.approx(whole.now + 2.0, abs=whole.now)
