"""Warns a member of an elastic run that its disk is full long before a checkpoint fails, which may be the last one."""

from __future__ import annotations

import math
import shutil
import time
from collections.abc import Callable
from pathlib import Path

from shoal.core.plan import Plan
from shoal.job import Job
from shoal.runtime.worker import Report
from shoal.utils.text import size

EVERY_S = 1.0
"""The least time between two looks at the disk."""


def checkpoint_bytes(job: Job, plan: Plan) -> int:
    """About the size of the trained parameters and their optimizer state."""
    elements = sum(piece.numel for spec in plan.blocks for piece in spec.slices)
    vectors = getattr(job.options.get("optim"), "vectors", None) or 0
    return elements * (1 + vectors) * (8 if job.run.precision == "float64" else 4)


class DiskWatch:
    """Passes reports on to `on_report`, and adds a warning each time that the free space in `folder` falls below
    `needed_bytes`. A failed checkpoint is not reported in addition."""

    def __init__(self, folder: Path, needed_bytes: int, on_report: Callable[[Report], None]) -> None:
        self._folder = folder
        self._needed_bytes = needed_bytes
        self._on_report = on_report
        self._looked_at = -math.inf
        self._warned = False

    def __call__(self, report: Report) -> None:
        if not (report.kind == "unsaved" and self._warned):
            self._on_report(report)
        if report.kind in ("start", "step", "plan") and time.monotonic() >= self._looked_at + EVERY_S:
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
