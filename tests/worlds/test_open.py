"""Simulated elastic runs: members join, leave, crash and are partitioned, and the others continue."""

from __future__ import annotations

from functools import partial
from itertools import combinations
from random import Random

import pytest
import torch

from shoal.core.world import Members, Peer, Tag, World, dense
from shoal.errors import PeerLost
from shoal.simulation.virtual.faults import Arrive, Crash, Fault, Freeze, Part, Partition
from shoal.simulation.virtual.simulation import Simulation
from shoal.simulation.virtual.wire import Wire
from shoal.worlds.membership.voting import CUT_S
from shoal.worlds.peer import ROSTER
from soak import some
from worlds.clusters import flat

STEP_S = 0.1
STEPS = 60
SILENCE_S = 0.6
Seen = list[tuple[int, Members, int]]


async def counting(world: World, steps: int = STEPS, every: int = 1) -> Seen:
    """Everybody adds 1 to a sum, and notes what came out; in steps between, it hears from one neighbour alone."""
    seen: Seen = []
    step = 0

    async def epoch(members: Members) -> bool:
        nonlocal step
        while step < steps:
            if await world.regroup(step) != members:
                return True
            await world.sleep(STEP_S)
            one = torch.ones(1)
            if step % every:
                await neighbour(world, step)
            else:
                await world.collective("sum", one, world.peers, Tag("sum", step))
            seen.append((step, members, len(members.peers) if step % every else int(one)))
            step += 1
        return False

    while True:
        members = await world.regroup(step)
        if world.me not in members.peers:
            return seen
        step = max(step, members.since)
        try:
            if not await world.attempt(epoch(members)):
                return seen
        except PeerLost:
            continue


async def neighbour(world: World, step: int) -> None:
    """Nobody hears of other members than its own."""
    peers = world.peers
    own_epoch = world.members.epoch
    at = peers.index(world.me)
    if len(peers) > 1:
        await world.send(peers[at - 1], Tag("epoch", step), dense(torch.tensor([own_epoch])))
        message = await world.recv(Tag("epoch", step), source=peers[(at + 1) % len(peers)])
        assert int(message.one(torch.tensor([own_epoch]))) == own_epoch


def run(n: int, *faults: Fault, first: int | None = None, seed: int = 0, every: int = 1) -> dict[Peer, Seen]:
    cluster = flat(n, latency=1e-3)
    program = partial(counting, every=every)
    simulation = Simulation(
        cluster, faults=faults, open=True, network_seed=seed, peer_deadline=SILENCE_S, wait_deadline=20.0
    )
    results = simulation.run(program, peers=cluster.peers[: first or n], return_exceptions=True)
    crashed = {fault.peer for fault in faults if isinstance(fault, Crash)}
    for peer, result in results.items():
        assert isinstance(result, list) or peer in crashed, (peer, result)
    return {peer: result for peer, result in results.items() if isinstance(result, list)}


A, B, C, D, E = (f"p{n:04d}" for n in range(5))


def test_membership_is_stable_without_faults() -> None:
    for seen in run(3).values():
        assert [(t, count) for t, _, count in seen] == [(t, 3) for t in range(STEPS)]
        assert len({members for _, members, _ in seen}) == 1


def test_a_newcomer_joins_without_pausing_the_run() -> None:
    seen = run(3, Arrive(C, 1.0), first=2)
    assert [t for t, _, _ in seen[A]] == list(range(STEPS))  # nobody stops for it
    since = seen[C][0][0]
    assert 10 <= since <= 13
    assert seen[C] == seen[A][since:] == seen[B][since:]
    assert [count for _, _, count in seen[A]] == [2] * since + [3] * (STEPS - since)


def test_the_run_continues_after_a_member_leaves() -> None:
    seen = run(3, Part(A, 1.0))
    until = len(seen[A])
    assert 10 <= until <= 13
    assert seen[A] == seen[B][:until]
    assert [count for _, _, count in seen[B]] == [3] * until + [2] * (STEPS - until)


@pytest.mark.parametrize("in_last_step", [True, False])
def test_a_departing_member_learns_that_the_others_have_aborted_their_work(in_last_step: bool) -> None:
    """Its departure is agreed, so the ballot that follows the failure does not include it."""

    async def work(world: World) -> None:
        if world.me == A:
            world.depart()
        await world.sleep(STEP_S)
        if not in_last_step:
            assert (await world.regroup(1)).peers == (B,)
        if world.me == B:
            raise PeerLost(C, 0, "an earlier failure")
        await world.recv(Tag("never sent"), source=B)

    async def program(world: World) -> float:
        await world.regroup(0)
        with pytest.raises(PeerLost):
            await world.attempt(work(world))
        if world.me in (await world.regroup(1)).peers:
            await world.sleep(10.0)
        return world.now()

    ended = Simulation(flat(2, latency=1e-3), open=True, wait_deadline=20.0).run(program)
    assert ended[A] < 2 * STEP_S


@pytest.mark.parametrize("peer", [A, C])
def test_survivors_of_a_crash_agree_and_finish_every_step(peer: Peer) -> None:
    seen = run(3, Crash(peer, at=1.05))
    (one, two) = seen.values()
    assert one == two
    assert [t for t, _, _ in one] == list(range(STEPS))
    assert [count for _, _, count in one] == [3] * 10 + [2] * (STEPS - 10)


def test_a_newcomer_learns_that_the_run_has_finished() -> None:
    """It freezes before it is let in, and wakes up alone."""
    cluster = flat(2, latency=1e-3)
    arrival_s = 0.95 * STEP_S * STEPS
    faults = Arrive(B, arrival_s), Freeze(B, arrival_s + 0.055, 0.5)
    results = Simulation(cluster, faults=faults, open=True).run(counting, peers=[A], return_exceptions=True)
    assert "has finished, and nobody else is in the run" in str(results[B])


def test_a_newcomer_that_finds_no_member_gives_up_after_a_minute() -> None:
    faults = Freeze(A, 0.5, 100.0), Arrive(B, 1.0)
    simulation = Simulation(flat(2, latency=1e-3), faults=faults, open=True)
    results = simulation.run(counting, peers=[A], return_exceptions=True)
    assert str(results[B]).startswith("no member of the run has answered for 60 s")


@pytest.mark.parametrize("newcomers", [1, 2])
def test_newcomers_that_rejoin_are_admitted_again_without_setting_the_step_back(newcomers: int) -> None:
    """Their only contact is suspended before it has handed over anything."""

    async def program(world: World) -> Seen:
        if not world.founder:
            await world.regroup(0)
            with pytest.raises(PeerLost):
                await world.attempt(world.recv(Tag("state"), source=A))
            await world.regroup(0)
            world.rejoin()
        return await counting(world)

    cluster = flat(1 + newcomers, latency=1e-3)
    faults = [*(Arrive(peer, 1.0) for peer in cluster.peers[1:]), Freeze(A, 1.5, 10.0)]
    seen = Simulation(cluster, faults=faults, open=True, peer_deadline=SILENCE_S).run(program, peers=[A])
    assert [t for t, _, _ in seen[A]] == list(range(STEPS))
    for peer in cluster.peers[1:]:
        assert seen[peer][-1] == seen[A][-1]
        assert all(A in members.peers for _, members, _ in seen[peer])


QUIET_S = STEP_S * STEPS * 0.7
"""Nothing happens after that."""


def storm(seed: int) -> tuple[int, list[Fault], int]:
    """Peers, faults and how many peers begin; all drawn from `seed`."""
    random = Random(seed)
    n = random.randint(2, 7)
    first = random.randint(1, n)
    peers = [f"p{k:04d}" for k in range(n)]
    faults: list[Fault] = []
    for place, peer in enumerate(peers):
        begins = 0.0 if place < first else random.uniform(0.0, QUIET_S)
        if begins:
            faults.append(Arrive(peer, begins))
        kind = random.choice(["stay", "stay", "crash", "part", "freeze", "again"]) if place else "stay"
        when = random.uniform(begins, QUIET_S)
        if kind == "crash":
            faults.append(Crash(peer, at=when))
        elif kind == "part":
            faults.append(Part(peer, when))
        elif kind == "freeze":
            faults.append(Freeze(peer, when, random.uniform(0.0, QUIET_S - when)))
        elif kind == "again":
            faults += [Crash(peer, at=when), Arrive(peer, random.uniform(when, QUIET_S))]
    if n > 2 and random.random() < 0.5:
        group = tuple(random.sample(peers, random.randint(1, n - 1)))
        when = random.uniform(0.0, QUIET_S)
        faults.append(Partition((group,), when, random.uniform(0.0, QUIET_S - when)))
    return n, faults, first


HARD = 1553, 1915, 2271, 4260, 5359, 5374, 6088, 6419
"""Seeds that exercise hard-to-reach hangs."""


@pytest.mark.system
@pytest.mark.parametrize("seed", sorted({*some(range(10_000), 30), *HARD}))
def test_members_agree_under_random_fault_schedules(seed: int) -> None:
    """All who do a step as the same members agree on its sum. In the end all who are there are the members."""
    n, faults, first = storm(seed)
    results = run(n, *faults, first=first, seed=seed, every=5)
    sums: dict[tuple[int, Members], int] = {}
    for seen in results.values():
        steps = [t for t, _, _ in seen]
        assert steps == sorted(set(steps))
        for t, members, count in seen:
            assert count == sums.setdefault((t, members), len(members.peers))
    last = {peer: seen[-1][1] for peer, seen in results.items() if seen and seen[-1][0] == STEPS - 1}
    gone = {fault.peer for fault in faults if isinstance(fault, Part)}
    assert set(last) == results.keys() - gone
    assert {members.peers for members in last.values()} == {tuple(sorted(last))}


CUT_PEERS = A, B, C, D, E


@pytest.mark.parametrize(
    ("paths", "excluded"),
    [
        *(([pair], None) for pair in combinations(CUT_PEERS[:4], 2)),
        ([(B, C), (B, D), (B, E)], B),
        ([(A, C), (A, D), (A, E)], A),
    ],
)
def test_cut_paths_cost_one_member_and_few_messages(paths: list[tuple[Peer, Peer]], excluded: Peer | None) -> None:
    """The program trains on wherever it is, so the member that is shut out does so alone."""
    cut = Partition((), 1.0, 20.0, links=frozenset(paths))
    wire = Wire(SILENCE_S)
    simulation = Simulation(flat(5, latency=1e-3), faults=[cut], open=True, peer_deadline=SILENCE_S, wire=wire)
    seen = simulation.run(partial(counting, steps=240))
    (alone,) = [peer for peer in CUT_PEERS if seen[peer][100][2] == 1]
    assert alone in ([excluded] if excluded else paths[0])
    for peer in {*CUT_PEERS} - {alone}:
        assert sum(count == 4 for _, _, count in seen[peer]) >= 0.9 * (cut.seconds - SILENCE_S - CUT_S) / STEP_S
    assert {each[-1][2] for each in seen.values()} == {5}
    assert sum(kinds[ROSTER] for kinds in wire.uploads.values()) < 100e3


def test_two_newcomers_that_cannot_reach_each_other_do_not_keep_each_other_out() -> None:
    seen = run(3, Arrive(B, 1.0), Arrive(C, 1.0), Partition((), 0.0, 3.0, links=frozenset({(B, C)})), first=1)
    assert seen[B][0][0] <= 14
    assert 28 <= seen[C][0][0] <= 34


def test_two_members_that_wake_at_the_same_instant_rejoin() -> None:
    seen = run(3, Freeze(B, 1.0, 2.0), Freeze(C, 1.0, 2.0))
    assert [count for t, _, count in seen[A] if t >= 30] == [3] * (STEPS - 30)
