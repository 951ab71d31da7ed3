"""Of the members that want to bypass others, at most one does."""

from __future__ import annotations

import asyncio
import random
from functools import partial

import pytest

from shoal.worlds.membership.ballot import first_members
from shoal.worlds.membership.roster import Roster


async def outcomes(peers: str, proposals: dict[str, str], *, seed: int = 0) -> set[tuple[str, ...]]:
    """The bypasses that are decided if each proposer names these members, whose notes from and to it never arrive."""
    loop = asyncio.get_running_loop()
    draws = random.Random(seed)
    notes = list[tuple[str, str, str]]()
    rosters: dict[str, Roster] = {}
    for me in peers:
        send = partial(lambda me, to, text: notes.append((me, to, text)), me)
        rosters[me] = Roster(loop, me, first_members(peers), send=send, on_broken=lambda *_: 0, patience=60, welcome=60)
        rosters[me].here.update(peers)
        await rosters[me].stop(0)
    for me, stalled in proposals.items():
        rosters[me].bypass(stalled, peers)
    decided = set[tuple[str, ...]]()
    while notes:
        source, to, text = notes.pop(draws.randrange(len(notes)))
        if to not in proposals.get(source, "") and source not in proposals.get(to, ""):
            rosters[to].take(source, text)
        decided |= {each.members.bypassed for each in rosters.values() if each.members.bypassed}
    return decided | {each.members.bypassed for each in rosters.values() if each.members.bypassed}


@pytest.mark.parametrize(
    ("peers", "proposals", "bypassed"),
    [
        ("ab", {"a": "b", "b": "a"}, ("b",)),
        ("abc", {"a": "bc", "b": "a"}, ("a",)),
        ("abcd", {"a": "cd", "c": "ab"}, ("c", "d")),
    ],
    ids=["a tie", "the first has stalled", "two halves"],
)
def test_the_larger_side_bypasses_the_other(peers: str, proposals: dict[str, str], bypassed: tuple[str, ...]) -> None:
    assert asyncio.run(outcomes(peers, proposals)) == {bypassed}


def test_only_one_end_of_a_stalled_link_bypasses_the_other() -> None:
    decided = [asyncio.run(outcomes("abcde", {"a": "b", "b": "a"}, seed=seed)) for seed in range(20)]
    assert {len(each) for each in decided} == {1}
    assert set.union(*decided) == {("a",), ("b",)}
