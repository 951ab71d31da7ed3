"""Logs the peak memory of a worker process."""

from __future__ import annotations

import resource
import sys
import time
from contextlib import suppress
from pathlib import Path

import torch

from shoal.utils.gpu import peak_bytes
from shoal.utils.trace import Event

EVERY_S = 10.0
"""Interval between measurements."""

MIN_GROWTH = 1.01
"""Factor by which a peak must grow to be logged again."""


class PeakMemory:
    """Called with each event of a worker; returns a ``memory`` event when one is due.

    Its fields: ``host``, the peak resident memory; ``before``, the resident memory before the model was built;
    ``device``, the peak allocated on the GPU.
    """

    def __init__(self, device: torch.device, *, every_s: float = EVERY_S) -> None:
        self._device = device
        self._every = every_s
        self._before = resident()
        self._due = time.monotonic() + every_s
        self._logged = (0, 0)
        self._last = Event("", "", 0.0)

    def __call__(self, event: Event) -> Event | None:
        self._last = event
        if event.kind != "step" or time.monotonic() < self._due:
            return None
        self._due = time.monotonic() + self._every
        return self.news()

    def news(self) -> Event | None:
        """An event with the last event's time, if a peak has grown since it was last logged."""
        host = resident(most=True)
        device = peak_bytes(self._device)
        if host <= MIN_GROWTH * self._logged[0] and device <= MIN_GROWTH * self._logged[1]:
            return None
        self._logged = host, device
        fields = {"host": host, "before": self._before} | ({"device": device} if device else {})
        return Event(self._last.peer, "memory", self._last.at, fields)


def resident(*, most: bool = False) -> int:
    """This process's resident bytes, or their peak if `most`; 0 if the system does not report them."""
    if sys.platform == "darwin":  # it reports only the peak, in bytes
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    with suppress(OSError, ValueError, IndexError, StopIteration):
        wanted = "VmHWM:" if most else "VmRSS:"
        lines = Path("/proc/self/status").read_text(encoding="ascii", errors="replace").splitlines()
        return next(int(line.split()[1]) * 1024 for line in lines if line.startswith(wanted))
    return 0
