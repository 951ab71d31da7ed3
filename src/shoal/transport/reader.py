"""Parses frames from a byte stream. Payloads are read directly into their tensors; small reads are buffered."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from shoal.transport.frame import LIMITS, PREFIX, Frame, Limits, blank, check, flat_bytes, lengths, view

BATCH_BYTES = 64 * 1024
"""A wake-up costs as much CPU time as receiving about this many bytes."""
SHORTEST_PAUSE_S, LONGEST_PAUSE_S = 0.001, 0.004
"""The event loop's timers are no finer than the former. The latter stays small against a slow link's round trip."""
EXPECTED_SHARE = 0.85
MOST_EXPECTED_BYTES = 256 * 1024
LONGEST_EXPECTED_S = 0.2
"""The first pause in a large tensor lasts for this share of it, within these limits, at the rate of the last one."""


class Reader:
    """Reads frames from one byte stream.

    Args:
        receive: like ``recv_into``: reads at least one byte and returns the count. Raises at the end of the stream.
        pin: receive into page-locked memory, for asynchronous copies to a GPU.
        longest_pause_s: see `pause_s`.
        remembers_rate: expect a large tensor to arrive as fast as the last one. This suits streams with costly reads.
    """

    def __init__(
        self,
        receive: Callable[[memoryview], Awaitable[int]],
        *,
        pin: bool = False,
        limits: Limits = LIMITS,
        longest_pause_s: float = LONGEST_PAUSE_S,
        remembers_rate: bool = False,
    ) -> None:
        self._receive = receive
        self.pauses = True
        """False for a stream whose reads are short even if much has arrived."""
        self._pin = pin
        self._limits = limits
        self._longest_pause_s = longest_pause_s
        self._remembers_rate = remembers_rate
        self._byte_s = 0.0  # of the last large tensor; 0.0 if unknown
        self._ahead = memoryview(bytearray(PREFIX.size + limits.header_bytes))  # read-ahead buffer
        self._start = self._stop = 0

    async def frame(self) -> Frame:
        """The next frame.

        Raises:
            Malformed: the input is not a frame; the stream is unusable afterwards.
        """
        header, payload = lengths(await self._take(PREFIX.size), limits=self._limits)
        frame = blank(await self._take(header), payload, pin=self._pin, limits=self._limits)
        for tensor in frame.body.tensors:
            if tensor.numel():
                await self._fill(view(flat_bytes(tensor)))
        check(frame)
        return frame

    async def _take(self, length: int) -> memoryview:
        """The next `length` bytes, valid until the next call. Reads ahead: a small frame costs one system call."""
        if self._start + length > len(self._ahead):
            rest = bytes(self._ahead[self._start : self._stop])
            self._ahead[: len(rest)] = rest
            self._start, self._stop = 0, len(rest)
        while self._stop - self._start < length:
            self._stop += await self._receive(self._ahead[self._stop :])
        self._start += length
        taken = self._ahead[self._start - length : self._start]
        if self._start == self._stop:
            self._start = self._stop = 0
        return taken

    async def _fill(self, into: memoryview) -> None:
        """Fill `into`: first from what was read ahead, then from the stream directly."""
        ahead = min(len(into), self._stop - self._start)
        into[:ahead] = self._ahead[self._start : self._start + ahead]
        self._start += ahead
        now = asyncio.get_running_loop().time
        began, buffered = now(), ahead
        is_timed = self.pauses and self._remembers_rate and len(into) - buffered >= BATCH_BYTES
        reads = 0
        while ahead < len(into):
            ahead += (got := await self._receive(into[ahead:]))
            reads += 1
            pause = pause_s(ahead - buffered, now() - began, len(into) - ahead, self._longest_pause_s)
            if is_timed and reads == 1:
                pause = max(pause, self._expected_s(len(into) - ahead))
            if self.pauses and pause >= SHORTEST_PAUSE_S and got < BATCH_BYTES:
                await asyncio.sleep(pause)
        if is_timed:
            overslept = reads <= 2
            self._byte_s = 0.0 if overslept else (now() - began) / (len(into) - buffered)

    def _expected_s(self, missing: int) -> float:
        return min(EXPECTED_SHARE * min(missing, MOST_EXPECTED_BYTES) * self._byte_s, LONGEST_EXPECTED_S)


def pause_s(received: int, elapsed_s: float, missing: int, longest_s: float = LONGEST_PAUSE_S) -> float:
    """How long to let the rest of a tensor accumulate, so that a slow link does not wake the reader for every packet.

    The pause ends long before the `missing` bytes are due, and there is none on links that fill a batch sooner than a
    timer could fire. A rate that was measured only briefly allows only a brief pause.
    """
    pause = min(min(BATCH_BYTES, missing / 2) * elapsed_s / received, elapsed_s / 4, longest_s)
    return pause if pause >= SHORTEST_PAUSE_S else 0.0
