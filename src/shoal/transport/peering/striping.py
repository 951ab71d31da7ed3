"""Stripes one byte stream over several QUIC streams, since each carries only 1.25 MB per round trip.

The streams (strands) take turns every `BLOCK_BYTES`, so a byte's offset alone determines its stream.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

BLOCK_BYTES = 256 * 1024
SPREAD_BLOCK_BYTES = 32 * 1024
"""For streams on separate connections, so that a short transfer uses them all."""
MOST_STRANDS = 8
_ROUND_TRIP_S = 0.05
"""One stream per this much round-trip time gives 25 MB/s at any distance. More streams would buffer more unsent data on
a slow link, and nothing can overtake that data."""


def needed(round_trip_s: float) -> int:
    """The number of streams for this round-trip time."""
    return min(max(round(round_trip_s / _ROUND_TRIP_S), 1), MOST_STRANDS)


class StripedStream:
    """One bidirectional byte stream over several QUIC streams."""

    def __init__(self, streams: Sequence[Any]) -> None:
        self._into, self._from = [stream.send() for stream in streams], [stream.recv() for stream in streams]
        self._written = self._read = 0
        self._write_block = self._read_block = BLOCK_BYTES

    async def write_to(self, streams: Sequence[Any], *, spread: bool) -> None:
        """Finish the present sending streams, and continue on these."""
        await self.finish()
        self._into = list(streams)
        self._written = 0
        self._write_block = SPREAD_BLOCK_BYTES if spread else BLOCK_BYTES

    def read_from(self, streams: Sequence[Any], *, spread: bool) -> None:
        """Follow the other side's `write_to`, after `read` has reached the end."""
        self._from = list(streams)
        self._read = 0
        self._read_block = SPREAD_BLOCK_BYTES if spread else BLOCK_BYTES

    async def write(self, piece: memoryview) -> None:
        """Returns when `piece` may be written again."""
        while piece:
            turn, done = divmod(self._written, self._write_block)
            part = piece[: self._write_block - done] if len(self._into) > 1 else piece  # fewer calls into iroh
            await self._into[turn % len(self._into)].write_all(part)
            self._written += len(part)
            piece = piece[len(part) :]

    async def read(self, most: int) -> bytes:
        """Read at least one byte; empty if the other side has finished."""
        turn, done = divmod(self._read, self._read_block)
        room = self._read_block - done if len(self._from) > 1 else BLOCK_BYTES
        got = await self._from[turn % len(self._from)].read(min(most, room))
        self._read += len(got)
        return got

    async def finish(self) -> None:
        """Finish the sending side."""
        for stream in self._into:
            await stream.finish()
