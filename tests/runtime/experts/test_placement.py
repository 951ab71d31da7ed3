"""Expert placement after a membership change: every expert is placed, and keeps its state."""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest

from shoal.runtime.experts.placement import ExpertPlacement, Inventory, homes
from soak import some

ALL = [(n, e) for n in range(2) for e in range(4)]


def test_a_newcomer_gets_its_share() -> None:
    found = homes(ALL, {"a": Inventory(lives=tuple(ALL[:4])), "b": Inventory(lives=tuple(ALL[4:])), "c": Inventory()})
    assert Counter(home.peer for home in found.values()) == {"a": 3, "b": 3, "c": 2}
    assert {name for name, home in found.items() if home.peer != home.source} == {ALL[3], ALL[7]}


def test_what_is_lost_goes_on_from_its_newest_copy() -> None:
    said = {
        "a": Inventory(lives=tuple(ALL[:3]), copies=((ALL[5], 8), (ALL[3], 9))),
        "b": Inventory(lives=(ALL[4], ALL[6], ALL[7]), copies=((ALL[5], 12),)),
    }
    found = homes(ALL, said)
    assert found[ALL[5]] == ExpertPlacement("b", "b", copied=True)
    assert found[ALL[3]] == ExpertPlacement("a", "a", copied=True)


def test_where_two_halves_meet_the_further_one_counts() -> None:
    found = homes(ALL, {"a": Inventory(done=3, lives=tuple(ALL)), "b": Inventory(done=9, lives=tuple(ALL))})
    assert {home.source for home in found.values()} == {"b"}


@pytest.mark.parametrize("seed", some(range(500), 50))
def test_everybody_has_as_many_and_nothing_moves_without_need(seed: int) -> None:
    random, peers = Random(seed), "abcdef"[: 1 + seed % 6]
    lives: dict[str, list[tuple[int, int]]] = {peer: [] for peer in peers}
    for name in ALL:
        if random.random() < 0.8:
            lives[random.choice(peers)].append(name)
    copies = {peer: tuple((name, random.randrange(9)) for name in ALL if random.random() < 0.3) for peer in peers}
    said = {peer: Inventory(lives=tuple(lives[peer]), copies=copies[peer]) for peer in peers}
    found = homes(ALL, said)
    counts = [sum(home.peer == peer for home in found.values()) for peer in peers]
    assert set(found) == set(ALL) and max(counts) - min(counts) <= 1
    for name, home in found.items():
        kept = max((step for each in copies.values() for other, step in each if other == name), default=None)
        if home.source is None:
            assert kept is None and all(name not in each for each in lives.values())
        elif home.copied:
            assert (name, kept) in copies[home.source]
        else:
            assert name in lives[home.source]
