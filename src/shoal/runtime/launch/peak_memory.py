"""What a worker's process holds of memory at most, as its log tells it."""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path

import torch

from shoal.utils.trace import Event

EVERY_S = 10.0
"""Between two looks."""

NEWS = 1.01
"""How many times more it must be to be worth a line."""


class Held:
    """Called with each event of a worker: whether it is time to say something of its memory, and what.

    ``host`` is what the process has had in main memory at most, of which it had ``before`` before there was a model;
    ``device`` what its tensors have taken on an accelerator.

    Args:
        device: where the worker computes.
    """

    def __init__(self, device: torch.device, *, every_s: float = EVERY_S) -> None:
        self._device, self._every = device, every_s
        self._before = resident()
        self._due = time.monotonic() + every_s
        self._told = (0, 0)
        self._last = Event("", "", 0.0)

    def __call__(self, event: Event) -> Event | None:
        self._last = event
        if event.kind != "step" or time.monotonic() < self._due:
            return None
        self._due = time.monotonic() + self._every
        return self.news()

    def news(self) -> Event | None:
        """An event at the time of the last one, if more is held than has been told."""
        host = resident(most=True)
        device = torch.cuda.max_memory_allocated(self._device) if self._device.type == "cuda" else 0
        if host <= NEWS * self._told[0] and device <= NEWS * self._told[1]:
            return None
        self._told = host, device
        fields = {"host": host, "before": self._before} | ({"device": device} if device else {})
        return Event(self._last.peer, "memory", self._last.at, fields)


def resident(*, most: bool = False) -> int:
    """Bytes that this process has in main memory, or has had at `most`; 0 where the system does not say."""
    with suppress(OSError, ValueError, IndexError, StopIteration):
        wanted = "VmHWM:" if most else "VmRSS:"
        lines = Path("/proc/self/status").read_text(encoding="ascii", errors="replace").splitlines()
        return next(int(line.split()[1]) * 1024 for line in lines if line.startswith(wanted))
    return 0
