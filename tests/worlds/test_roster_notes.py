"""Rosters whose notes are delivered by hand."""

from __future__ import annotations

import asyncio
import json
import random
from contextlib import closing
from functools import partial
from itertools import permutations

import pytest

from shoal.core.world import Members
from shoal.simulation.virtual.clock import VirtualLoop
from shoal.worlds.membership.ballot import first_members
from shoal.worlds.membership.roster import Roster


def test_a_newcomer_dropped_right_after_its_admission_is_notified(monkeypatch: pytest.MonkeyPatch) -> None:
    """A note from before its answer, delivered late, makes it look restarted. It sorts first, so it ignores the
    question that follows, and would wait for the other forever."""
    monkeypatch.setattr("shoal.worlds.membership.voting.GUEST_S", 0.05)

    async def test() -> None:
        loop = asyncio.get_running_loop()
        notes = list[tuple[str, str, str]]()

        def roster(me: str, *members: str) -> Roster:
            send = partial(lambda me, to, text: notes.append((me, to, text)), me)
            first = first_members(members) if members else None
            return Roster(loop, me, first, send=send, on_broken=lambda *_: None, patience=60, welcome=60)

        both = {"a": roster("a"), "b": roster("b", "b")}
        both["a"].met("b")
        both["b"].met("a")
        repeated = False
        stopping = [loop.create_task(both["a"].stop(0))]
        for _ in range(60):
            await asyncio.sleep(0.005)
            stopping += [loop.create_task(each.stop(0)) for each in both.values() if each.interrupted]
            while notes:
                source, to, text = notes.pop(0)
                note = json.loads(text)
                both[to].take(source, json.dumps(note | {"n": 2 * note["n"]}))
                if not repeated and source == "a" and "a" in both["b"].members.peers:
                    repeated = True
                    both[to].take(source, json.dumps(note | {"n": 2 * note["n"] + 1, "answered": -1}))
        assert repeated and both["a"].members == both["b"].members and both["a"].members.peers == ("a", "b")
        for task in stopping:
            task.cancel()

    asyncio.run(test())


@pytest.mark.parametrize("missed", ["a", "gone"])
def test_a_member_that_has_given_up_an_attempt_gets_a_new_one(missed: str) -> None:
    """Also after a failed wait for the coordinator, or for a peer that is no longer a member."""

    async def test() -> None:
        loop = asyncio.get_running_loop()
        notes = list[tuple[str, str, str]]()
        first = first_members("ab")

        def roster(me: str) -> Roster:
            send = partial(lambda me, to, text: notes.append((me, to, text)), me)
            return Roster(loop, me, first, send=send, on_broken=lambda *_: None, patience=60, welcome=60)

        both = {me: roster(me) for me in "ab"}
        stopping = dict[str, asyncio.Task[object]]()
        both["a"].here.add("b")
        both["b"].here.add("a")
        for each in both.values():
            await each.stop(0)
        both["b"].missed(missed, "is late")
        for _ in range(20):
            await asyncio.sleep(0)
            for me in [me for me, each in both.items() if each.interrupted and me not in stopping]:
                stopping[me] = loop.create_task(both[me].stop(0))
            while notes:
                source, to, text = notes.pop(0)
                both[to].take(source, text)
        assert [task.done() for task in stopping.values()] == [True, True]
        assert both["a"].members == both["b"].members != first

    asyncio.run(test())


@pytest.mark.system
@pytest.mark.parametrize("step_s", [0.2, 2.0])
@pytest.mark.parametrize("founder", "abcd")
def test_newcomers_are_admitted_at_any_time_without_aborting_a_step(founder: str, step_s: float) -> None:
    """One that is ready just after another's admission asks a member that is no longer the coordinator, and a
    repeated request may cross the decision. During a long step, a newcomer that waits for its first step admits the
    next one; all must still begin each step with the same members."""

    async def test(loop: VirtualLoop, draws: random.Random) -> None:
        latency = {me: draws.uniform(0.001, 0.05) for me in "abcd"}
        rosters = dict[str, Roster]()
        memberships = dict[int, Members]()

        def send(source: str, to: str, text: str) -> None:
            loop.call_later(latency[source] + latency[to], rosters[to].take, source, text)

        async def train(me: str, loading_s: float) -> None:
            await asyncio.sleep(loading_s)
            members = await rosters[me].stop(0)
            assert memberships.setdefault(members.since, members) == members
            for step in range(members.since + 1, 100):
                await asyncio.sleep(founder_began + step * step_s - loop.time())
                members = await rosters[me].begin(step)
                assert members is not None
                assert memberships.setdefault(step, members) == members

        founder_began = loop.time()
        for me in "abcd":
            first = first_members([me]) if me == founder else None
            rosters[me] = Roster(
                loop, me, first, send=partial(send, me), on_broken=lambda *_: None, patience=60, welcome=5
            )
        for me, other in permutations("abcd", 2):
            rosters[me].met(other)
        await asyncio.gather(*(train(me, 0 if me == founder else draws.uniform(1, 3)) for me in "abcd"))
        for roster in rosters.values():
            roster.close()
        assert {roster.members.peers for roster in rosters.values()} == {tuple("abcd")}

    for seed in range(40):
        with closing(VirtualLoop(tie_seed=seed)) as loop:
            loop.run_until_complete(test(loop, random.Random(seed)))


@pytest.mark.parametrize("went_on_alone", [False, True])
def test_a_member_that_returns_to_a_restarted_founder_enters_its_epoch_under_a_new_mark(went_on_alone: bool) -> None:
    """Under the mark of the founder's first launch, it would take that epoch for a later part of its own, or drop its
    messages."""
    mark, new_mark = (first_members("a", launch).mark for launch in range(2))
    memberships = {"a": Members(4, ("a",), 20, new_mark), "b": Members(1, ("a", "b"), 9, mark)}
    rosters = dict[str, Roster]()

    def send(source: str, to: str, text: str) -> None:
        loop.call_later(0.01, rosters[to].take, source, text)

    async def next_epoch(me: str, current: Members) -> Members:
        members = current
        for step in range(current.since + 1, 100):
            await asyncio.sleep(0.2)
            members = await rosters[me].begin(step) or await rosters[me].stop(step)
            if members != current:
                break
        return members

    async def test() -> list[Members]:
        for me, members in memberships.items():
            options = {"send": partial(send, me), "on_broken": lambda *_: None, "patience": 60, "welcome": 60}
            rosters[me] = Roster(loop, me, members, **options)
            rosters[me].here.update(members.peers)
            await rosters[me].stop(members.since)
        rosters["b"].lost("a", "has reconnected")
        if went_on_alone:
            memberships["b"] = await rosters["b"].stop(9)
        rosters["a"].met("b")
        rosters["b"].met("a")
        return await asyncio.gather(*(next_epoch(me, members) for me, members in memberships.items()))

    with closing(VirtualLoop()) as loop:
        at_founder, at_member = loop.run_until_complete(test())
    assert at_founder == at_member
    assert at_member.peers == ("a", "b")
    assert at_member.mark != mark
