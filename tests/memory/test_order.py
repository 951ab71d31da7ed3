"""Prefetching and eviction, for arbitrary orders of use."""

from __future__ import annotations

from random import Random

import pytest

from shoal.memory._order import Order
from soak import some


@pytest.mark.parametrize("seed", some(range(300), 30))
def test_every_piece_is_there_when_it_is_needed_and_the_room_suffices(seed: int) -> None:
    """For any order, expected or not, and any space that holds two of the largest pieces."""
    random = Random(seed)
    sizes = {k: random.randint(1, 9) for k in range(random.randint(2, 9))}
    order = Order(sizes, random.uniform(2 * max(sizes.values()), sum(sizes.values()) + 9))
    held, before = set[int](), list[int]()
    for _ in range(3):
        order.begin(before)
        uses = [random.choice(list(sizes)) for _ in range(30)] if random.random() < 0.5 or not before else before
        for piece in uses:
            gone, missing = order.need([piece])
            held = (held - {*gone}) | {*missing}
            assert piece in held
            while (found := order.ahead()) is not None:
                assert piece not in found[0]
                held = (held - {*found[0]}) | {found[1]}
            assert held == {*order.held} and sum(sizes[k] for k in held) == order.bytes <= order.room
        before = list(order.noted)
    assert {*order.drop()} == held and order.bytes == 0


def test_with_room_for_all_each_piece_comes_once() -> None:
    order = Order(dict.fromkeys(range(5), 2), 10)
    fetched = []
    for expected in ([], [0, 1, 2, 3, 4]):
        order.begin(expected)
        for piece in range(5):
            fetched += order.need([piece])[1]
            while found := order.ahead():
                fetched.append(found[1])
    assert fetched == [0, 1, 2, 3, 4]
