"""The wall clocks of a lab's hosts: this machine's clock plus an offset that a fault script can change.

Only programs started with ``python -m`` see the offset, through `time.time`; the system clock is not touched.
`time.monotonic` never jumps, as on a real machine.
"""

from __future__ import annotations

import mmap
import struct
import time
from pathlib import Path

_AHEAD = struct.Struct("d")


def make(path: Path, hosts: int) -> None:
    """Create the file of offsets, all zero."""
    path.write_bytes(bytes(_AHEAD.size * hosts))


def jump(path: Path, host: int, seconds: float) -> None:
    """Add `seconds` to the clock of host number `host`."""
    with path.open("r+b") as file:
        file.seek(_AHEAD.size * host)
        (ahead,) = _AHEAD.unpack(file.read(_AHEAD.size))
        file.seek(_AHEAD.size * host)
        file.write(_AHEAD.pack(ahead + seconds))


def follow(path: Path, host: int) -> None:
    """Make this process use the clock of host number `host`."""
    with path.open("rb") as file:
        held = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    now, now_ns = time.time, time.time_ns

    def ahead() -> float:
        return _AHEAD.unpack_from(held, _AHEAD.size * host)[0]

    time.time = lambda: now() + ahead()
    time.time_ns = lambda: now_ns() + round(1e9 * ahead())
