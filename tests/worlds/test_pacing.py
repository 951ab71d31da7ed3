"""Pacing: computations take what another device would take, never less; what is late is paid back and counted."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Hashable
from time import monotonic

import pytest
import torch

from shoal.core.world import Work
from shoal.worlds import pacing
from shoal.worlds.pacing import Pacer
from shoal.worlds.process_lanes import Lanes


def by_flops(work: Work) -> float:
    return work.flops


def lanes(pacer: Pacer, spans: list[tuple[str, float, float]]) -> Lanes:
    return Lanes(
        torch.device("cpu"),
        seed=0,
        threads=1,
        on_span=lambda lane, label, start, stop: spans.append((label, start, stop)),
        pacer=pacer,
    )


def test_computations_take_their_devices_time_and_never_less() -> None:
    async def main() -> None:
        pacer = Pacer(by_flops)
        spans = []
        lane = lanes(pacer, spans)
        began = monotonic()
        for n in range(4):
            await lane.run(lambda: None, Work(str(n), flops=0.03))
        assert monotonic() - began >= 4 * 0.03 - 0.001
        assert all(stop - start >= 0.02 for _, start, stop in spans)
        assert pacer.count.asked_s == pytest.approx(0.12) and pacer.count.debt_s < 0.12
        lane.close(1.0)

    asyncio.run(main())


def test_an_overrun_is_counted_and_shortens_later_computations(monkeypatch: pytest.MonkeyPatch) -> None:
    """A computation of 10 ms took 60 ms, so the next one of 100 ms is due after 50 ms."""
    pacer = Pacer(by_flops)
    monkeypatch.setattr(pacing, "monotonic", lambda: 0.06)
    assert pacer.hold("compute", 0.01, start=0.0) == 0.06
    assert pacer.count.debt_s == pytest.approx(0.05)
    assert pacer.room("compute", 0.1) == pytest.approx(0.05)
    assert pacer.room("update", 0.1) == 0.1  # another lane owes nothing

    monkeypatch.setattr(pacing, "monotonic", lambda: 0.11)
    assert pacer.hold("compute", 0.1, start=0.06) == 0.11
    assert pacer.room("compute", 0.1) == pytest.approx(0.1)
    assert pacer.count.debt_s == pytest.approx(0.05)
    assert pacer.count.asked_s == pytest.approx(0.11)


def test_marks_come_at_their_share_of_the_interval_in_order() -> None:
    async def main() -> None:
        pacer = Pacer(by_flops)
        spans = []
        reached = list[tuple[Hashable, float]]()
        lane = lanes(pacer, spans)

        def work(mark: Callable[[Hashable], None]) -> None:
            for key in "abcd":
                mark(key)

        shares: dict[Hashable, float] = {"a": 0.25, "b": 0.5, "d": 1.0}  # c has none: it comes with the one before
        began = monotonic()
        async for key in lane.reach(work, Work("backward", flops=0.2, marks=shares)):
            reached.append((key, monotonic() - began))
        assert [key for key, _ in reached] == list("abcd")
        for (_, when), due in zip(reached, (0.05, 0.1, 0.1, 0.2), strict=True):
            assert when >= due - 0.005
        assert reached[0][1] < 0.2 or spans[0][2] - began > 0.3  # the first one before the end, unless all is late
        lane.close(1.0)

    asyncio.run(main())


def test_closing_the_lanes_ends_a_paced_wait() -> None:
    async def main() -> None:
        pacer = Pacer(by_flops)
        spans = []
        lane = lanes(pacer, spans)
        running = asyncio.ensure_future(lane.run(lambda: None, Work("for ever", flops=1000.0)))
        await asyncio.sleep(0.02)
        lane.close(5.0)
        with pytest.raises(asyncio.CancelledError):
            await running
        assert not any(thread.name == "compute lane" for thread in threading.enumerate())

    asyncio.run(main())
