"""The GPU calls of the loop's thread, recorded without a GPU."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from shoal.wrapper.background import Background

pytestmark = pytest.mark.system


def test_the_loops_stream_is_waited_for_and_memory_is_held_for_it() -> None:
    said: list[Any] = []

    def event() -> SimpleNamespace:
        number = len(said)
        said.append("event")
        return SimpleNamespace(synchronize=lambda: said.append("synchronize"), number=number)

    gpu = SimpleNamespace(event=event, follow=lambda event: said.append(("follow", event.number)), take=said.extend)
    world: Any = SimpleNamespace(gpu=gpu)
    background = Background(lambda live: asyncio.run(live(world)))

    async def work() -> int:
        said.append("work")
        return 5

    assert background.call(work()) == 5
    assert said == ["event", "synchronize", "work", "event", ("follow", 3)]
    said.clear()
    assert background.call(work(), at_once=True) == 5
    background.take(["tensor"])  # type: ignore[list-item]
    background.close()
    assert said == ["work", "event", ("follow", 1), "tensor"]
