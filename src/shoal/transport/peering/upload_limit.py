"""Limits the rate at which a machine sends, so that its household keeps the rest of the uplink.

Bulk data leaves in short slices, and the connections take turns. Heartbeats, acknowledgements, packet headers and
retransmissions never wait. They are counted afterwards, and delay the next slices.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

SLICE_S = 0.02
"""The time that a slice takes at the limit. An idle sender saves up no more, so measured links show the limit."""
CATCH_UP_S = 0.25
"""A transfer that has fallen behind, as on a busy processor, may make up for this much."""
SHORT_BYTES = 2048
"""A write of this size does not queue behind the slices of other connections."""
MOST_DEBT_S = 0.5
"""If what was sent without waiting is this far ahead of the limit, short writes and bulk reads wait too."""
CLOCK_BYTES = 8


class UploadLimit:
    """Paces writes to `bytes_per_s`.

    Args:
        clock: `CLOCK_BYTES` of memory, at first zero, that the processes of one machine share. It holds the monotonic
            time at which all that they have booked will have been sent. Without a lock, a rare race loses one slice.
    """

    def __init__(self, bytes_per_s: float, clock: memoryview | None = None) -> None:
        self._bytes_per_s = bytes_per_s
        self._slice_bytes = max(SHORT_BYTES, int(SLICE_S * bytes_per_s))
        self._clock = (clock or memoryview(bytearray(CLOCK_BYTES))).cast("d")
        self._turn = asyncio.Lock()
        self._booked_bytes = 0

    async def write(self, write: Callable[[memoryview], Awaitable[None]], data: memoryview) -> None:
        """Pass `data` to `write`, no faster than the limit allows."""
        if len(data) <= SHORT_BYTES:
            await self.await_credit()
            self._book(len(data))
            await write(data)
            return
        for start in range(0, len(data), self._slice_bytes):
            part = data[start : start + self._slice_bytes]
            async with self._turn:
                self._book(len(part), CATCH_UP_S if start else SLICE_S)
                await asyncio.sleep(self._debt_s)
            await write(part)

    async def await_credit(self) -> None:
        """Readers call this too: acknowledging a download that is far faster than the limit would exceed it."""
        if (excess_s := self._debt_s - MOST_DEBT_S) > 0:
            await asyncio.sleep(excess_s)

    def reconcile(self, sent_bytes: int) -> None:
        """Book what this process has sent besides its writes. `sent_bytes` are all its packets so far."""
        if sent_bytes > self._booked_bytes:
            self._book(sent_bytes - self._booked_bytes, CATCH_UP_S)

    def _book(self, nbytes: int, credit_s: float = SLICE_S) -> None:
        """Of the time in which nothing was sent, up to `credit_s` may be used."""
        self._booked_bytes += nbytes
        now = asyncio.get_running_loop().time()
        self._clock[0] = max(self._clock[0], now - credit_s) + nbytes / self._bytes_per_s

    @property
    def _debt_s(self) -> float:
        return self._clock[0] - asyncio.get_running_loop().time()
