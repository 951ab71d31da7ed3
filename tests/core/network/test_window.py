"""A connection's window: slow start and its end, the cubic after a loss, and rests."""

from __future__ import annotations

import pytest

from shoal.core.network.window import INITIAL_WINDOW, Window

TRIP = 0.1


def rounds(window: Window, rate: float, count: int, now: float = 0.0) -> float:
    """As many answers as the window allows, `rate` a second, `count` times in a row; returns when the last came."""
    for _ in range(count):
        flying = int(window.size)
        begin = now = now + TRIP
        for k in range(flying):
            now = begin + k / rate
            window.acknowledged(now, flying)
    return now


def test_it_doubles_until_answers_come_for_half_a_round_trip() -> None:
    window, rate, sizes = Window(TRIP), 1000.0, list[float]()
    now = 0.0
    for _ in range(5):
        now = rounds(window, rate, 1, now)
        sizes.append(window.size)
    assert sizes[:3] == [20.0, 40.0, 80.0]
    assert sizes[3] == pytest.approx(80 + TRIP / 2 * rate, abs=2)  # larger than the 100 packets that the way holds
    assert sizes[4] < 1.1 * sizes[3]


@pytest.mark.parametrize("before", [0, 1, 2, 3, 4])
def test_answers_one_by_one_or_all_at_once(before: int) -> None:
    one, all_ = Window(TRIP), Window(TRIP)
    now = rounds(one, 1000.0, before)
    for _ in range(before):
        all_.answered(now, all_.size, all_.size, 1000.0, 1e9)
    assert all_.size == pytest.approx(one.size, abs=2)


def test_after_a_loss_it_is_back_when_the_cubic_says() -> None:
    window = Window(TRIP)
    window.size = 1000.0
    window.lost(0.0, 1)
    assert window.size == pytest.approx(700.0)
    back = (300.0 / 0.4) ** (1.0 / 3.0)
    window.answered(back / 2.0, 700.0, 700.0, 1e4, 1e9)
    assert 900.0 < window.size < 1000.0
    window.answered(back - TRIP, 1000.0, 1000.0, 1e4, 1e9)
    assert window.size == pytest.approx(1000.0)


def test_several_losses_of_one_window_are_one() -> None:
    window = Window(TRIP)
    window.size = 100.0
    for left in range(100, 50, -1):
        window.lost(1.0, left)
    assert window.size == pytest.approx(70.0)


def test_a_rest_halves_it_for_every_time_out_but_never_below_the_first() -> None:
    window = Window(TRIP)
    window.size = 100.0
    window.rested(0.29)
    assert window.size == 100.0
    window.rested(0.61)
    assert window.size == 25.0
    window.rested(100.0)
    assert window.size == INITIAL_WINDOW
