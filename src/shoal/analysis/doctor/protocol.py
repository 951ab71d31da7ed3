"""The wire protocol of a path test: JSON lines and length-prefixed chunks. All input is treated as untrusted."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Awaitable
from typing import Any

from shoal.utils import system

PROTOCOL = "shoal-doctor/1"
LINE_LIMIT = 4096
CHUNK = 1 << 14
STEADY = 6 * CHUNK
"""From this many bytes on, a rate excludes the wait for the first chunk."""
_UNSENT = 1 << 14


class PathError(Exception):
    """Communication with the other end failed.

    Args:
        hint: a suggested fix, if known.
    """

    def __init__(self, text: str, hint: str = "") -> None:
        super().__init__(text)
        self.hint = hint


def tune(writer: asyncio.StreamWriter) -> None:
    """Keep send buffers small, so that measuring a slow path does not have to wait for them to drain."""
    writer.transport.set_write_buffer_limits(high=_UNSENT)
    sock = writer.get_extra_info("socket")
    if sock is not None:
        system.limit_unsent(sock, _UNSENT)


async def send_line(writer: asyncio.StreamWriter, within: float, /, **told: Any) -> None:
    """Send one JSON line.

    Raises:
        PathError: sending timed out.
    """
    writer.write(json.dumps(told).encode() + b"\n")
    await _with_timeout(writer.drain(), within)


async def receive_line(reader: asyncio.StreamReader, within: float) -> dict[str, Any]:
    """Receive one JSON line.

    Raises:
        PathError: it is late, too long, or not of this protocol.
    """
    try:
        line = await _with_timeout(reader.readuntil(b"\n"), within)
    except asyncio.IncompleteReadError as cut:
        raise PathError(f"speaks another protocol: {_quoted(cut.partial)}" if cut.partial else "hung up") from None
    except asyncio.LimitOverrunError:
        raise PathError("speaks another protocol: its line does not end") from None
    try:
        told = json.loads(line) if len(line) <= LINE_LIMIT else None
    except ValueError, RecursionError:
        told = None
    if not isinstance(told, dict):
        raise PathError(f"speaks another protocol: {_quoted(line)}")
    return told


def number_field(told: dict[str, Any], key: str, *, most: float = sys.float_info.max) -> float:
    """The value at `key` of a received message, validated as a number from 0 to `most`.

    Raises:
        PathError: it is not such a number.
    """
    value = told.get(key)
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= most:
        raise PathError(f"speaks another protocol: its {key} is {str(value)[:40]!r}")
    return float(value)


def text_field(told: dict[str, Any], key: str) -> str:
    """The value at `key` of a received message, truncated and safe to print."""
    text = str(told.get(key))[:100]
    return text if text.isprintable() else repr(text)


async def send_chunks(writer: asyncio.StreamWriter, seconds: float, most: float, within: float) -> None:
    """Send chunks for `seconds` or up to `most` bytes, followed by an empty chunk."""
    loop = asyncio.get_running_loop()
    until, left, piece = loop.time() + seconds, int(most), bytes(CHUNK)
    while loop.time() < until and left > 0:
        size = min(CHUNK, left)
        writer.write(size.to_bytes(4, "big") + piece[:size])
        await _with_timeout(writer.drain(), within)
        left -= size
    writer.write(bytes(4))
    await _with_timeout(writer.drain(), within)


async def receive_chunks(reader: asyncio.StreamReader, within: float, longest: float) -> tuple[int, float]:
    """Receive chunks up to the empty one, and return (bytes, seconds).

    The first chunk is excluded because it includes the path's latency. A short transfer may arrive in one burst, so it
    is counted whole, with the wait.

    Args:
        within: time limit per chunk, in seconds.
        longest: time limit for all chunks.

    Raises:
        PathError: a time limit was exceeded.
    """
    loop = asyncio.get_running_loop()
    first, total, began, start = 0, 0, loop.time(), None
    while size := int.from_bytes(await _with_timeout(_exactly(reader, 4), within), "big"):
        if size > CHUNK:
            raise PathError("sends chunks that are too large")
        await _with_timeout(_exactly(reader, size), within)
        if start is None:
            first, start = size, loop.time()
        else:
            total += size
        if loop.time() - began > longest:
            raise PathError(f"does not stop sending for {longest:g} s")
    end = loop.time()
    if start is None or total < STEADY:
        return first + total, max(end - began, 1e-9)
    return total, max(end - start, 1e-9)


async def _exactly(reader: asyncio.StreamReader, size: int) -> bytes:
    try:
        return await reader.readexactly(size)
    except asyncio.IncompleteReadError:
        raise PathError("hung up in the middle of a message") from None


async def _with_timeout[T](doing: Awaitable[T], within: float) -> T:
    try:
        async with asyncio.timeout(within):
            return await doing
    except TimeoutError:
        raise PathError(f"was silent for {within:g} s") from None
    except OSError as error:
        raise PathError(f"broke the connection: {error.strerror or error}") from None


def _quoted(said: bytes) -> str:
    return f"it sent {said[:40]!r}"
