"""Two rosters whose notes are delivered by hand."""

from __future__ import annotations

import asyncio
import json
from functools import partial

import pytest

from shoal.runtime.worlds.membership.ballot import first_members
from shoal.runtime.worlds.membership.roster import Roster


def test_a_newcomer_dropped_right_after_its_admission_is_notified(monkeypatch: pytest.MonkeyPatch) -> None:
    """A repeated note from before its admission makes it look restarted. It sorts first, so it ignores the
    question that follows, and would wait for the other forever."""
    monkeypatch.setattr("shoal.runtime.worlds.membership.roster.GUEST_S", 0.05)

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
                    both[to].take(source, json.dumps(note | {"n": 2 * note["n"] + 1}))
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
