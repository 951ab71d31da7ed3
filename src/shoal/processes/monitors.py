"""Monitors of a worker: its peak memory, its activity, its progress while it stops, and the free space on its disk."""

from __future__ import annotations

import asyncio
import math
import shutil
import time
from collections.abc import Callable
from dataclasses import asdict, replace
from pathlib import Path

import torch

from shoal.core.plan import Plan
from shoal.devices.gpu import peak_bytes
from shoal.job import Job
from shoal.runtime.loop.reporting import Activity
from shoal.runtime.worker import Report
from shoal.utils.system import resident_bytes
from shoal.utils.text import size, stopwatch
from shoal.utils.trace import Event, Trace

MEMORY_EVERY_S = 10.0
"""Interval between measurements of the peak memory."""
MIN_GROWTH = 1.01
"""Factor by which a peak must grow to be logged again."""
ACTIVITY_EVERY_S = 0.2
STOP_POLL_S = 0.2
STOPPING_EVERY_S = 10.0
DISK_EVERY_S = 1.0
"""The least time between two looks at the disk."""


class PeakMemory:
    """Called with each event of a worker; returns a ``memory`` event when one is due.

    Its fields: ``host``, the peak resident memory; ``before``, the resident memory before the model was built;
    ``device``, the peak allocated on the GPU.
    """

    def __init__(self, device: torch.device, *, every_s: float = MEMORY_EVERY_S) -> None:
        self._device = device
        self._every = every_s
        self._before = resident_bytes()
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
        host = resident_bytes(peak=True)
        device = peak_bytes(self._device)
        if host <= MIN_GROWTH * self._logged[0] and device <= MIN_GROWTH * self._logged[1]:
            return None
        self._logged = host, device
        fields = {"host": host, "before": self._before}
        if device:
            fields["device"] = device
        return Event(self._last.peer, "memory", self._last.at, fields)


def checkpoint_bytes(job: Job, plan: Plan) -> int:
    """About the size of the trained parameters and their optimizer state."""
    elements = sum(piece.numel for spec in plan.blocks for piece in spec.slices)
    vectors = getattr(job.options.get("optim"), "vectors", None) or 0
    return elements * (1 + vectors) * (8 if job.run.precision == "float64" else 4)


class ActivityReports:
    """Passes a worker's activities on to `on_report`: its first two steps, every change of phase, and otherwise one per
    `ACTIVITY_EVERY_S`."""

    def __init__(self, on_report: Callable[[Report], None]) -> None:
        self._on_report = on_report
        self._phase = ""
        self._steps = 0
        self._reported_at = -math.inf

    def __call__(self, activity: Activity) -> None:
        self._steps += activity.phase == "training"
        is_due = time.monotonic() >= self._reported_at + ACTIVITY_EVERY_S
        if is_due or activity.phase != self._phase or self._steps <= 2:
            self._phase = activity.phase
            self._reported_at = time.monotonic()
            self._on_report(Report(kind="activity", fields=asdict(replace(activity, began_at=self._reported_at))))


class DiskWatch:
    """Passes reports on to `on_report`, and adds a warning each time that the free space in `folder` falls below
    `needed_bytes`. A failed checkpoint is not reported in addition.

    The warning comes long before a checkpoint fails, which may be the last one.
    """

    def __init__(self, folder: Path, needed_bytes: int, on_report: Callable[[Report], None]) -> None:
        self._folder = folder
        self._needed_bytes = needed_bytes
        self._on_report = on_report
        self._looked_at = -math.inf
        self._warned = False

    def __call__(self, report: Report) -> None:
        if not (report.kind == "unsaved" and self._warned):
            self._on_report(report)
        if report.kind in ("start", "step", "plan") and time.monotonic() >= self._looked_at + DISK_EVERY_S:
            self._looked_at = time.monotonic()
            self._look(report.fields["first_step" if report.kind == "start" else "step"])

    def _look(self, step: int) -> None:
        try:
            free_bytes = shutil.disk_usage(self._folder).free
        except OSError:
            return
        short = free_bytes < self._needed_bytes
        if short and not self._warned:
            text = (
                f"the disk of {self._folder} has {size(free_bytes)} free, and a checkpoint takes about"
                f" {size(self._needed_bytes)}; training goes on, but free some disk space to keep the model here"
            )
            self._on_report(Report(kind="unsaved", fields={"step": step, "text": text}))
        self._warned = short


async def report_stopping(
    job: Job, trace: Trace, should_stop: Callable[[], bool], on_report: Callable[[Report], None]
) -> None:
    """Report regularly that a worker which was asked to stop is still at work, which renews its ``run.stop_grace``.
    This ends once it has neither computed nor communicated for ``run.wait_deadline``."""
    while not should_stop():  # noqa: ASYNC110 - a signal handler sets it
        await asyncio.sleep(STOP_POLL_S)
    began = active_at = time.monotonic()
    spans = 0
    while time.monotonic() < active_at + job.run.wait_deadline:
        await asyncio.sleep(min(STOPPING_EVERY_S, job.run.stop_grace / 3))
        if spans != len(trace.spans) + trace.dropped:
            spans = len(trace.spans) + trace.dropped
            active_at = time.monotonic()
        text = f"still stopping ({stopwatch(time.monotonic() - began)}); a second Ctrl-C quits without saving again"
        on_report(Report(kind="waiting", fields={"steps": job.run.steps, "text": text}))
