"""The CPU and memory limits that control groups (cgroups) put on this process, as in a container or a service."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path, PurePosixPath

from shoal.utils import system

MAC_SHARE = 2 / 3
"""Of a small Mac's memory, this is what Metal recommends for its GPU."""
MACOS_BYTES = 4e9
"""What is left to macOS and other programs, unless that is more than half."""
MEMORY_STEPS = 64
_ROOT = "/sys/fs/cgroup"

Read = Callable[[str], str | None]


@dataclass(frozen=True, slots=True)
class Grant:
    """The CPU quota in cores and the memory limit; None where there is no limit."""

    processors: float | None = None
    memory_bytes: float | None = None


def grant(read: Read | None = None) -> Grant:
    """The tightest limits among this process's cgroup and its ancestors, for cgroups v1 and v2.

    Args:
        read: returns a file's text, or None if it is missing.
    """
    read = read or read_file
    quotas: list[float] = []
    limits: list[float] = []
    for controllers, folder in _folders(read("/proc/self/cgroup") or "0::/"):
        if not controllers:
            quotas += _quota((read(f"{_ROOT}{folder}/cpu.max") or "").split())
            limits += _limit(read(f"{_ROOT}{folder}/memory.max"))
        if "cpu" in controllers:
            base = f"{_ROOT}/{','.join(controllers)}{folder}"
            quotas += _quota([read(f"{base}/cpu.cfs_{what}_us") or "" for what in ("quota", "period")])
        if "memory" in controllers:
            limits += _limit(read(f"{_ROOT}/memory{folder}/memory.limit_in_bytes"))
    return Grant(min(quotas, default=None), min(limits, default=None))


def processors() -> tuple[int, ...]:
    """The numbers of the processors that this process may run on."""
    if hasattr(os, "sched_getaffinity"):
        return tuple(sorted(os.sched_getaffinity(0)))
    return tuple(range(os.cpu_count() or 1))


def memory_bytes() -> float:
    """Main memory, capped by the cgroup limit; infinite if unknown."""
    whole = float("inf")
    with suppress(ValueError, OSError):
        whole = system.main_memory_bytes()
    return min(whole, grant().memory_bytes or whole)


@cache
def free_memory_bytes() -> float:
    """The main memory that other programs left at the first call. It is rounded down, so that small changes leave a
    plan as it is."""
    import psutil

    try:
        own = psutil.Process().memory_info()
        free = float(psutil.virtual_memory().available)
    except OSError, psutil.Error:  # a sandbox hides /proc
        return memory_bytes()
    if (limit := grant().memory_bytes) is not None:
        free = min(free, limit - _anonymous_bytes())
    if sys.platform == "darwin":
        free = max(free, least_on_mac_bytes() - own.rss)
    free += own.rss - getattr(own, "shared", 0)  # a plan counts Python and its libraries
    step = min(memory_bytes(), psutil.virtual_memory().total) / MEMORY_STEPS
    return step * max(1, min(MEMORY_STEPS, free // step))


def least_on_mac_bytes() -> float:
    """What a run may take on a Mac however little is free. macOS compresses other programs' pages on demand, and does
    not count them as available."""
    whole = memory_bytes()
    return max(whole / 2, min(MAC_SHARE * whole, whole - MACOS_BYTES))


def _anonymous_bytes() -> float:
    """What the processes of this cgroup use, without cached files."""
    for controllers, folder in _folders(read_file("/proc/self/cgroup") or "0::/"):
        if not controllers or "memory" in controllers:
            base = f"{_ROOT}/memory" if controllers else _ROOT
            statistics = read_file(f"{base}{folder}/memory.stat") or ""
            if match := re.search(r"^(?:anon|total_rss) (\d+)", statistics, re.MULTILINE):
                return float(match[1])
    return 0.0


def read_file(path: str) -> str | None:
    with suppress(OSError, ValueError):
        return Path(path).read_text(encoding="ascii").strip()
    return None


def _folders(own: str) -> Iterator[tuple[list[str], str]]:
    """Yield the controllers (none for v2) with each folder from the process's own up to the root. In a container the
    path may be the host's and not exist, but the root does."""
    for line in own.splitlines():
        _, controllers, path = (*line.split(":", 2), "", "")[:3]
        here = PurePosixPath(path or "/")
        for folder in (here, *here.parents):
            yield [name for name in controllers.split(",") if name], str(folder).rstrip("/")


def _quota(fields: list[str]) -> list[float]:
    """``["150000", "100000"]`` is 1.5 processors; ``"max"`` and ``"-1"`` are no limit."""
    if len(fields) == 2 and all(field.strip().isdecimal() for field in fields) and int(fields[1]):
        return [int(fields[0]) / int(fields[1])]
    return []


def _limit(text: str | None) -> list[float]:
    return [float(text)] if text and text.strip().isdecimal() else []
