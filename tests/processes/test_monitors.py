"""A worker logs its peak memory, and warns once of a full disk before a checkpoint fails."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
import torch

from shoal.job import Job
from shoal.processes import monitors
from shoal.processes.monitors import PeakMemory
from shoal.runtime.worker import Report
from shoal.utils.system import resident_bytes
from shoal.utils.trace import Event


def test_peak_memory_is_at_least_the_resident_memory() -> None:
    current = resident_bytes()
    peak = resident_bytes(peak=True)
    assert current == peak == 0 or 10_000_000 < current <= peak * 1.01


def test_peak_memory_is_logged_only_when_it_has_grown_and_is_due(monkeypatch: pytest.MonkeyPatch) -> None:
    memory = {False: 100, True: 100}
    monkeypatch.setattr(monitors, "resident_bytes", lambda *, peak=False: memory[peak])
    often, rarely = (PeakMemory(torch.device("cpu"), every_s=seconds) for seconds in (0.0, 1e6))
    step = Event("a", "step", 3.0, {"step": 3})
    assert often(step) == Event("a", "memory", 3.0, {"host": 100, "before": 100})
    assert often(step) is None and often(Event("a", "start", 4.0)) is None
    memory[True] = 250
    assert often(step) == Event("a", "memory", 3.0, {"host": 250, "before": 100})
    assert rarely(step) is None and rarely.news() is not None


def test_checkpoint_size_includes_the_optimizer_state() -> None:
    plan = SimpleNamespace(blocks=[SimpleNamespace(slices=[SimpleNamespace(numel=1000)])])
    assert monitors.checkpoint_bytes(Job(), cast(Any, plan)) == 12_000  # float32 with AdamW


def test_each_shortage_is_reported_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    usage = SimpleNamespace(free=0)
    reports: list[Report] = []
    monkeypatch.setattr(monitors.shutil, "disk_usage", lambda folder: usage)
    monkeypatch.setattr(monitors, "DISK_EVERY_S", 0.0)
    watch = monitors.DiskWatch(tmp_path, 100, reports.append)
    for step, usage.free in enumerate([100, 99, 0, 500, 0]):
        watch(Report(kind="step", fields={"step": step}))
    watch(Report(kind="unsaved", fields={"step": 5, "text": "no checkpoint"}))
    assert [report.fields["step"] for report in reports if report.kind == "unsaved"] == [1, 4]
