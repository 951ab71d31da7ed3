"""A member hears of its full disk once, and before a checkpoint fails."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from shoal.job import Job
from shoal.runtime.launch import disk_space
from shoal.runtime.worker import Report


def test_checkpoint_size_includes_the_optimizer_state() -> None:
    plan = SimpleNamespace(blocks=[SimpleNamespace(slices=[SimpleNamespace(numel=1000)])])
    assert disk_space.checkpoint_bytes(Job(), cast(Any, plan)) == 12_000  # float32 with AdamW


def test_each_shortage_is_reported_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    usage = SimpleNamespace(free=0)
    reports: list[Report] = []
    monkeypatch.setattr(disk_space.shutil, "disk_usage", lambda folder: usage)
    monkeypatch.setattr(disk_space, "EVERY_S", 0.0)
    watch = disk_space.DiskWatch(tmp_path, 100, reports.append)
    for step, usage.free in enumerate([100, 99, 0, 500, 0]):
        watch(Report(kind="step", fields={"step": step}))
    watch(Report(kind="unsaved", fields={"step": 5, "text": "no checkpoint"}))
    assert [report.fields["step"] for report in reports if report.kind == "unsaved"] == [1, 4]
