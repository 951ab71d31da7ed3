"""Expert placement after a membership change: every expert is placed, and keeps its state."""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest

from shoal.systems.learning_at_home.placement import ExpertPlacement, Inventory, homes
from soak import some

ALL = [(n, e) for n in range(2) for e in range(4)]


def test_a_newcomer_gets_its_share() -> None:
    placement = homes(
        ALL, {"a": Inventory(lives=tuple(ALL[:4])), "b": Inventory(lives=tuple(ALL[4:])), "c": Inventory()}
    )
    assert Counter(home.peer for home in placement.values()) == {"a": 3, "b": 3, "c": 2}
    assert {name for name, home in placement.items() if home.peer != home.source} == {ALL[3], ALL[7]}


def test_a_lost_expert_continues_from_its_newest_copy() -> None:
    inventories = {
        "a": Inventory(lives=tuple(ALL[:3]), copies=((ALL[5], 8), (ALL[3], 9))),
        "b": Inventory(lives=(ALL[4], ALL[6], ALL[7]), copies=((ALL[5], 12),)),
    }
    placement = homes(ALL, inventories)
    assert placement[ALL[5]] == ExpertPlacement("b", "b", copied=True)
    assert placement[ALL[3]] == ExpertPlacement("a", "a", copied=True)


def test_the_partition_that_is_ahead_supplies_the_experts() -> None:
    placement = homes(ALL, {"a": Inventory(done=3, lives=tuple(ALL)), "b": Inventory(done=9, lives=tuple(ALL))})
    assert {home.source for home in placement.values()} == {"b"}


@pytest.mark.parametrize("seed", some(range(500), 50))
def test_experts_are_balanced_and_keep_their_newest_state(seed: int) -> None:
    random = Random(seed)
    peers = "abcdef"[: 1 + seed % 6]
    lives: dict[str, list[tuple[int, int]]] = {peer: [] for peer in peers}
    for name in ALL:
        if random.random() < 0.8:
            lives[random.choice(peers)].append(name)
    copies = {peer: tuple((name, random.randrange(9)) for name in ALL if random.random() < 0.3) for peer in peers}
    inventories = {peer: Inventory(lives=tuple(lives[peer]), copies=copies[peer]) for peer in peers}
    placement = homes(ALL, inventories)
    counts = [sum(home.peer == peer for home in placement.values()) for peer in peers]
    assert set(placement) == set(ALL) and max(counts) - min(counts) <= 1
    for name, home in placement.items():
        kept = max((step for each in copies.values() for other, step in each if other == name), default=None)
        if home.source is None:
            assert kept is None and all(name not in each for each in lives.values())
        elif home.copied:
            assert (name, kept) in copies[home.source]
        else:
            assert name in lives[home.source]
