"""The Hub as a source of one weight file, beside the members."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncGenerator, Collection, Generator
from contextlib import aclosing, closing, suppress
from itertools import count

from shoal.hub import hub_requests, repositories
from shoal.models.partial import Copy
from shoal.transport.peering.piece_requests import Put

RETRY_S = 10.0
LONGEST_RETRY_S = 300.0
"""The pause after a request that has brought nothing. It doubles each time, until one brings something."""
READ_AHEAD = 16
"""Pieces that may wait for the event loop."""


class HubMirror:
    """The `shoal.transport.peering.piece_requests.Mirror` of the file `name`.

    It asks for all consecutive pieces at once, because the Hub limits the number of requests.

    Args:
        is_reachable: the Hub has sent another file, so a failure to reach it is an outage.

    Attributes:
        problem: why its last request has brought nothing.
    """

    def __init__(self, copy: Copy, name: str, *, is_reachable: bool = False) -> None:
        self._copy = copy
        self._name = name
        self._is_reachable = is_reachable
        self._pause_s = RETRY_S
        self.is_expected = True
        self.problem = ""
        self.received_bytes = 0

    async def supply(self, missing: Collection[int], put: Put) -> None:
        while missing:
            received_before = self.received_bytes
            try:
                await self._request(missing, put)
            except repositories.Unavailable as error:
                if self.received_bytes == received_before:
                    self.problem = str(error)
                    self.is_expected = hub_requests.is_transient(error, was_reached=self._is_reachable)
                    await asyncio.sleep(self._pause_s)
                    self._pause_s = min(2 * self._pause_s, LONGEST_RETRY_S)

    async def _request(self, missing: Collection[int], put: Put) -> None:
        """Read from the first missing piece up to one that a member has sent meanwhile."""
        number = min(missing)
        stop = next(later for later in count(number) if later not in missing)
        async with aclosing(_in_thread(self._copy.read_from_hub(self._name, range(number, stop)))) as stream:
            async for piece in stream:
                self._note_arrival(len(piece))
                if number not in missing:
                    return
                put(number, memoryview(piece))
                number += 1

    def _note_arrival(self, nbytes: int) -> None:
        self.received_bytes += nbytes
        self._is_reachable = True
        self._pause_s = RETRY_S
        self.is_expected = True
        self.problem = ""


async def _in_thread(pieces: Generator[bytes]) -> AsyncGenerator[bytes]:
    """`pieces`, read by a daemon thread, so that neither a download nor the process waits for a stalled request."""
    loop = asyncio.get_running_loop()
    arrivals = asyncio.Queue[bytes | Exception | None]()
    room = threading.Semaphore(READ_AHEAD)
    abandoned = threading.Event()

    def deliver(item: bytes | Exception | None) -> None:
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(arrivals.put_nowait, item)

    def read() -> None:
        try:
            with closing(pieces):
                for piece in pieces:
                    room.acquire()
                    if abandoned.is_set():
                        return
                    deliver(piece)
            deliver(None)
        except Exception as error:
            deliver(error)

    threading.Thread(target=read, name="hub", daemon=True).start()
    try:
        while (item := await arrivals.get()) is not None:  # `hub.read_range` has the deadline
            if isinstance(item, Exception):
                raise item
            room.release()
            yield item
    finally:
        abandoned.set()
        room.release()
