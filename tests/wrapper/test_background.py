"""A call to a world that is ending raises the error that ended it."""

from __future__ import annotations

import asyncio
import threading
from types import SimpleNamespace
from typing import Any

import pytest

from shoal.errors import PeerLost
from shoal.wrapper.background import Background


def test_a_call_after_the_loop_has_closed_waits_for_the_cause() -> None:
    world: Any = SimpleNamespace(gpu=None)
    closed = threading.Event()
    cleaned_up = threading.Event()

    def run(live: Any) -> None:
        try:
            asyncio.run(live(world))
        finally:
            closed.set()
            cleaned_up.wait(10)

    async def fail() -> None:
        raise PeerLost("rank-1", 2, "has finished")

    background = Background(run)
    background.at_end.append(fail)
    background._finish(None)
    assert closed.wait(10)
    threading.Timer(0.05, cleaned_up.set).start()
    with pytest.raises(PeerLost, match="has finished"):
        background.call(asyncio.sleep(0))
