"""Peers that leave and join in virtual worlds: the suite, under several kinds of scheduling, and what is refused."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.core.world import Peer
from shoal.errors import UserError
from shoal.simulation.virtual.faults import Delay, Fault, Jitter, Join, Leave, epochs
from shoal.simulation.virtual.simulation import Simulation
from worlds.changes import A, B, C, ChangesSuite, counting, expected
from worlds.clusters import flat
from worlds.suite import Program


class TestVirtualWorld(ChangesSuite):
    def launch(self, program: Program, n: int, *planned: Fault) -> dict[Peer, Any]:
        return Simulation(flat(n), faults=planned).run(program)


class TestVirtualWorldWithMessagesOfTheRing(ChangesSuite):
    def launch(self, program: Program, n: int, *planned: Fault) -> dict[Peer, Any]:
        return Simulation(flat(n, latency=1e-3), faults=planned, expand_collectives=True).run(program)


@pytest.mark.parametrize("seed", range(20))
def test_results_do_not_depend_on_the_scheduling(seed: int) -> None:
    planned = Leave(A, 2), Join(A, 3), Leave(B, 5), Join(B, 6), Leave(C, 6), Leave(A, 8)
    there = [(A, B, C)] * 2 + [(B, C)] + [(A, B, C)] * 2 + [(A, C), (A, B), (A, B)] + [(B,)] * 4
    jitter = Jitter(kind="exponential", spread=0.9, seed=seed)
    simulation = Simulation(
        flat(3, latency=1e-3),
        network_seed=seed,
        fuzz=True,
        jitter=jitter,
        faults=[*planned, Delay(0.5, seed)],
        expand_collectives=seed % 2 == 0,
    )
    assert simulation.run(counting) == expected(there)


def test_equal_seeds_give_equal_runs() -> None:
    def spans(seed: int) -> list[Any]:
        simulation = Simulation(
            flat(4, latency=1e-3), network_seed=seed, faults=[Leave(A, 3), Join(A, 7), Delay(0.5, seed)]
        )
        simulation.run(counting)
        return [(peer, list(trace.spans)) for peer, trace in simulation.traces.items()]

    assert spans(3) == spans(3)
    assert spans(3) != spans(4)


def test_a_rejoining_peer_continues_its_trace() -> None:
    simulation = Simulation(flat(2), faults=[Leave(B, 3), Join(B, 7)])
    simulation.run(counting)
    steps = [span.args["step"] for span in simulation.traces[B].spans if span.lane == "send" and span.name == "sum"]
    assert steps == [0, 1, 2, 7, 8, 9, 10, 11]


@given(st.lists(st.sets(st.sampled_from("abcd"), min_size=1), min_size=1, max_size=8))
def test_epochs_reproduce_the_planned_members_of_each_step(there: list[set[str]]) -> None:
    """From who is there in each step to the plan of changes, and back."""
    planned: list[Fault] = []
    for t, (before, now) in enumerate(pairwise(there), start=1):
        planned += [Leave(peer, t) for peer in before - now] + [Join(peer, t) for peer in now - before]
    memberships = epochs(there[0], reversed(planned))
    assert [members.epoch for members in memberships] == list(range(len(memberships)))
    for t, peers in enumerate(there):
        latest = [members for members in memberships if members.since <= t][-1]
        assert latest.peers == tuple(sorted(peers))


@pytest.mark.parametrize(
    ("planned", "why"),
    [
        ([Leave(C, 1), Leave(C, 2)], "Leave.*cannot be"),
        ([Leave(A, 1), Join(A, 2), Join(A, 3)], "Join.*cannot be"),
        ([Leave(A, 1), Join(A, 1)], "cannot be"),
        ([Leave(A, 0)], "cannot be"),
        ([Leave(A, 1), Leave(B, 2), Leave(C, 2)], "nobody takes part from step 2"),
    ],
)
def test_an_inconsistent_plan_of_changes_is_refused(planned: list[Fault], why: str) -> None:
    with pytest.raises(ValueError, match=why):
        Simulation(flat(3), faults=planned).run(counting)


def test_a_misspelt_peer_is_refused() -> None:
    with pytest.raises(UserError, match="p0009"):
        Simulation(flat(3), faults=[Join("p0009", 2)]).run(counting)
