"""Failure detection, on a virtual clock."""

from __future__ import annotations

import asyncio

import pytest

from shoal.simulation.virtual.clock import VirtualLoop
from shoal.worlds.process_peers import Peers


class Mute:
    """A transport on which nothing ever arrives."""

    async def send(self, peer, frame, *, priority=0):
        pass

    def heard(self, peer):
        return 0


@pytest.mark.parametrize(("tolerated_s", "times"), [(5.0, [9.0, 29.0]), (15.0, [14.0, 34.0])])
def test_a_peer_that_reconnects_gets_a_whole_deadline_again(tolerated_s: float, times: list[float]) -> None:
    loop = VirtualLoop()
    gone = list[float]()

    async def watch() -> None:
        peers = Peers(
            "a",
            lambda: "ab",
            Mute(),
            deadline=10.0,
            tolerated=lambda: tolerated_s,
            on_gone=lambda *_: gone.append(loop.time()),
        )
        task = loop.create_task(peers.watch())
        await asyncio.sleep(20.5)
        peers.back("b")
        await asyncio.sleep(20.0)
        task.cancel()
        await asyncio.wait([task])

    loop.run_until_complete(watch())
    loop.close()
    assert gone == times
