"""What every world must do in which peers leave and join, as one suite; see `worlds.suite`.

`launch(program, n, *planned)` runs ``await program(world)`` on `n` peers, of which some leave and join as planned, and
returns peer → what the program returned, of one who came back the second time.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
import torch

from shoal.core.world import Members, Peer, Tag, World, dense
from shoal.errors import Late, PeerLost
from shoal.simulation.virtual.faults import Crash, Fault, Join, Leave
from worlds.suite import Program, number

A, B, C, D, E = (f"p{n:04d}" for n in range(5))
STEPS = 12

Seen = list[tuple[int, Members]]


def brings(peer: Peer, t: int) -> float:
    """What `peer` adds to the common sum in step `t`; an integer, so that sums are exact."""
    return float((int(peer[1:]) + 1) * 100**2 + t)


async def counting(world: World, steps: int = STEPS) -> tuple[Seen, float]:
    """A sum that all members add to in every step. The first of those who stay hands it to those who come."""
    members = world.members
    total = torch.zeros(1, dtype=torch.float64)
    if members.epoch > 0:
        total = (await world.recv_any("state", match=lambda m: m.tag.step == members.since)).one(total)
    seen: Seen = []
    for t in range(members.since, steps):
        now = await world.regroup(t)
        assert now == world.members
        assert now.peers == world.peers
        if world.me not in now.peers:
            break
        stayed = [peer for peer in now.peers if peer in members.peers]
        for peer in now.peers:
            if peer not in members.peers and world.me == stayed[0]:
                await world.send(peer, Tag("state", t), dense(total))
        members = now
        seen.append((t, now))
        contribution = torch.tensor([brings(world.me, t)], dtype=torch.float64)
        await world.collective("sum", contribution, world.peers, Tag("sum", t))
        total = total + contribution
    return seen, total.item()


def expected(there: Sequence[Sequence[Peer]]) -> dict[Peer, tuple[Seen, float]]:
    """What `counting` must come to, written down step by step: `there` are the members of each."""
    results_by_peer: dict[Peer, tuple[Seen, float]] = {}
    total = 0.0
    epoch = 0
    since = 0
    for t, peers in enumerate(there):
        if t and peers != there[t - 1]:
            epoch = epoch + 1
            since = t
        total += sum(brings(peer, t) for peer in peers)
        for peer in peers:
            again = t > 0 and peer not in there[t - 1]
            seen = [] if again or peer not in results_by_peer else results_by_peer[peer][0]
            results_by_peer[peer] = ([*seen, (t, Members(epoch, tuple(peers), since))], total)
    return results_by_peer


async def last_words(world: World) -> str:
    """The second leaves before step 1 with a message on its way; the first takes it long after."""
    first, second = world.members.peers
    await world.regroup(0)
    if world.me == second:
        await world.regroup(1)
        await world.send(first, Tag("bye", 1), number(7.0))
        return ""
    await world.sleep(5.0)
    await world.regroup(1)
    assert world.peers == (first,)
    return str((await world.recv(Tag("bye", 1), source=second)).one(torch.zeros(1)).item())


async def undisturbed(world: World) -> list[str]:
    """Two peers wait for a message while the third leaves; both receive it."""
    first, second, third = world.members.peers

    async def wait() -> str:
        return (await world.recv_any("word")).source

    waiting = world.spawn(wait(), "wait")
    await world.regroup(1)
    if world.me == third:
        waiting.cancel()
        return []
    await world.sleep(1.0)
    assert not waiting.done()
    with pytest.raises(Late):
        await world.recv(Tag("never", 1), source=third, within=0.1)
    await world.send(second if world.me == first else first, Tag("word"), number(0.0))
    return [await waiting]


async def strangers(world: World) -> list[str]:
    """Who can be written to while others come and go: everybody who has ever taken part."""
    accepted = []
    for t in (0, 1, 2):
        await world.regroup(t)
        for to in (B, C, D):
            with suppress(ValueError):
                await world.send(to, Tag("x", t), number(float(t)))
                accepted.append(f"{t} {to}")
        await world.sleep(1.0)
    return accepted


async def begins(world: World) -> tuple[int, float]:
    """When each begins, and with which epoch. The first comes to step t at t, the second 10 seconds later."""
    at = world.now()
    if world.members.epoch == 0:
        await world.sleep(10.0 if world.me == B else 0.0)
        for t in range(4):
            await world.regroup(t)
            await world.sleep(1.0)
    return world.members.epoch if at else 0, at


async def replaced(world: World) -> list[Any]:
    """The second dies in step 2. The others go on without it until it comes back, in step 5."""
    out: list[Any] = []
    for t in range(world.members.since, 8):
        members = await world.regroup(t)
        world.event("step", step=t)
        others = [peer for peer in members.peers if peer != world.me]
        total = 0.0
        for peer in others:
            try:
                await world.send(peer, Tag("x", t), number(float(t)))
                total += (await world.recv(Tag("x", t), source=peer)).one(torch.zeros(1)).item()
            except PeerLost as lost:
                out.append((lost.peer, lost.step))
        out.append(total)
    return out


class ChangesSuite:
    def launch(self, program: Program, n: int, *planned: Fault) -> dict[Peer, Any]:
        raise NotImplementedError

    def test_membership_follows_several_planned_joins_and_leaves(self) -> None:
        planned = Leave(B, 2), Join(D, 4), Leave(A, 7), Leave(C, 7), Join(E, 7), Join(B, 9)
        there = [(A, B, C)] * 2 + [(A, C)] * 2 + [(A, C, D)] * 3 + [(D, E)] * 2 + [(B, D, E)] * 3
        assert self.launch(counting, 5, *planned) == expected(there)

    def test_the_leader_leaves_and_the_next_one_leads(self) -> None:
        there = [(A, B, C)] * 5 + [(B, C)] * 7
        results = self.launch(counting, 3, Leave(A, 5))
        assert results == expected(there)
        assert [members.leader for _, members in results[C][0]] == [A] * 5 + [B] * 7

    def test_the_newcomer_may_lead(self) -> None:
        assert self.launch(counting, 3, Join(A, 1)) == expected([(B, C), *[(A, B, C)] * 11])

    def test_a_peer_can_leave_and_rejoin_repeatedly(self) -> None:
        planned = Leave(B, 3), Join(B, 4), Leave(B, 6), Join(B, 10)
        there = [(A, B, C)] * 3 + [(A, C)] + [(A, B, C)] * 2 + [(A, C)] * 4 + [(A, B, C)] * 2
        assert self.launch(counting, 3, *planned) == expected(there)

    def test_a_lone_member_continues_and_admits_a_newcomer(self) -> None:
        there = [(A, B)] * 4 + [(A,)] * 4 + [(A, C)] * 4
        assert self.launch(counting, 3, Leave(B, 4), Join(C, 8)) == expected(there)

    def test_messages_of_a_departed_peer_still_arrive(self) -> None:
        assert self.launch(last_words, 2, Leave(B, 1)) == {A: "7.0", B: ""}

    def test_a_planned_departure_is_not_a_failure(self) -> None:
        assert self.launch(undisturbed, 3, Leave(C, 1)) == {A: [B], B: [A], C: []}

    def test_only_current_and_former_members_can_be_sent_to(self) -> None:
        planned = Leave(B, 1), Join(C, 2)

        async def program(world: World) -> list[str]:
            if world.me == A:
                return await strangers(world)
            await world.sleep(5.0)
            return []

        assert self.launch(program, 4, *planned, Join(D, 9))[A] == [f"0 {B}", f"1 {B}", f"2 {B}", f"2 {C}"]

    def test_a_newcomer_starts_when_the_first_member_reaches_its_step(self) -> None:
        assert self.launch(begins, 4, Join(C, 2), Join(D, 3)) == {A: (0, 0.0), B: (0, 0.0), C: (1, 2.0), D: (2, 3.0)}

    def test_a_lost_peer_can_be_replaced(self) -> None:
        results = self.launch(replaced, 3, Crash(B, step=2), Leave(B, 3), Join(B, 5))
        both = [0.0, 2.0, (B, 2), 2.0, 3.0, 4.0, 10.0, 12.0, 14.0]
        assert results == {A: both, B: [10.0, 12.0, 14.0], C: both}

    @pytest.mark.parametrize("n", [1, 2, 5])
    def test_membership_is_constant_without_planned_changes(self, n: int) -> None:
        peers = (A, B, C, D, E)[:n]
        assert self.launch(partial(counting, steps=3), n) == expected([peers] * 3)
