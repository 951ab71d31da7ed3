"""A checkpoint that cannot be written ends no run, and costs no older one that is needed."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

import pytest

from runtime.worker.networks import LIGHT
from shoal import cluster as clusters
from shoal.core.state import checkpoint
from shoal.errors import UserError
from shoal.job import Job
from shoal.planners import planning
from shoal.runtime.worker import Report, RunFolder, work
from shoal.simulation.virtual.simulation import Simulation

pytestmark = pytest.mark.system

FULL = "worker-1 cannot write: No space left on device"


@pytest.fixture
def run(
    make_job: Callable[..., Job], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Callable[[Collection[int]], list[Report]]:
    """Train 8 steps, saving every second one; the second worker's disk is full at its shards of these numbers."""
    real = checkpoint.write_shard
    count = 0

    def begin(full: Collection[int]) -> list[Report]:
        def write_shard(folder: Path, step: int, peer: str, *more: Any) -> checkpoint.ShardInfo:
            nonlocal count
            count += peer == "worker-1"
            if peer == "worker-1" and count in full:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            return real(folder, step, peer, *more)

        monkeypatch.setattr(checkpoint, "write_shard", write_shard)
        job = make_job(*LIGHT, "run.steps=8", "run.checkpoint_every=2")
        cluster = clusters.local(2)
        plan = planning.plan(job, cluster)
        reports = list[Report]()
        place = RunFolder(tmp_path).make()
        Simulation(cluster, threads=1).run(lambda w: work(w, job, plan, folder=place, tell=reports.append))
        return reports

    return begin


def test_training_continues_and_the_oldest_checkpoint_is_deleted(
    run: Callable[[Collection[int]], list[Report]], tmp_path: Path
) -> None:
    reports = run({3})
    (unsaved,) = [report.fields for report in reports if report.kind == "unsaved"]
    assert unsaved == {"step": 6, "text": f"no checkpoint: {FULL}; training goes on, but free some disk space there"}
    assert [report.fields["step"] for report in reports if report.kind == "checkpoint"] == [2, 4, 8]
    assert checkpoint.committed(tmp_path / "checkpoints") == [4, 8]
    assert sorted(path.name for path in (tmp_path / "checkpoints").iterdir()) == ["step-00000004", "step-00000008"]


def test_the_last_checkpoint_is_retried(run: Callable[[Collection[int]], list[Report]], tmp_path: Path) -> None:
    assert run({4})[-1].kind == "done"
    assert checkpoint.committed(tmp_path / "checkpoints") == [4, 6, 8]


def test_the_run_fails_if_the_last_checkpoint_cannot_be_saved(
    run: Callable[[Collection[int]], list[Report]], tmp_path: Path
) -> None:
    with pytest.raises(UserError, match=f"the last checkpoint could not be saved: {FULL}; free disk space"):
        run({4, 5})
    assert checkpoint.committed(tmp_path / "checkpoints") == [6]
