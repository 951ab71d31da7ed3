"""Parses frames from a byte stream. Payloads are read directly into their tensors; small reads are buffered."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from shoal.transport.frame import LIMITS, PREFIX, Frame, Limits, blank, check, flat_bytes, lengths, view


class Reader:
    """Reads frames from one byte stream.

    Args:
        receive: like ``recv_into``: reads at least one byte and returns the count. Raises at the end of the stream.
        pin: receive into page-locked memory, for asynchronous copies to a GPU.
    """

    def __init__(
        self, receive: Callable[[memoryview], Awaitable[int]], *, pin: bool = False, limits: Limits = LIMITS
    ) -> None:
        self._receive, self._pin, self._limits = receive, pin, limits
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
        while ahead < len(into):
            ahead += await self._receive(into[ahead:])
