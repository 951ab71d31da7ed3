"""Several streams of the engine as one: over a single one go 1.25 MB a round trip, which is little from afar.

Which byte is on which strand follows from its place alone: the strands take turns after `BLOCK_BYTES`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

BLOCK_BYTES = 256 * 1024
MOST_STRANDS = 8
_ROUND_TRIP_S = 0.05
"""One strand for each: 25 MB/s, whatever the distance. More of them would hold more of what a slow link has yet to
send, and nothing overtakes that."""


def needed(round_trip_s: float) -> int:
    """How many strands a connection of this round trip has."""
    return min(max(round(round_trip_s / _ROUND_TRIP_S), 1), MOST_STRANDS)


class Strands:
    """Both directions of some of the engine's streams."""

    def __init__(self, streams: Sequence[Any]) -> None:
        self._into, self._from = [stream.send() for stream in streams], [stream.recv() for stream in streams]
        self._written = self._read = 0

    async def write(self, piece: memoryview) -> None:
        """Returns when `piece` may be written again."""
        while piece:
            turn, done = divmod(self._written, BLOCK_BYTES)
            part = piece[: BLOCK_BYTES - done]
            await self._into[turn % len(self._into)].write_all(part)
            self._written += len(part)
            piece = piece[len(part) :]

    async def read(self, most: int) -> bytes:
        """At least one byte; none if the other side has finished."""
        turn, done = divmod(self._read, BLOCK_BYTES)
        got = await self._from[turn % len(self._from)].read(min(most, BLOCK_BYTES - done))
        self._read += len(got)
        return got

    async def finish(self) -> None:
        """Nothing follows."""
        for stream in self._into:
            await stream.finish()
