"""Optimizer state that is shared out: each vector is at one worker, and training is that of all-reduce."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from runtime.worker.exact import check_exact
from runtime.worker.pipelines import BASE
from runtime.worker.test_other_plan import SETS, copied, joined, losses, states
from shoal import cluster as clusters
from shoal.errors import UserError
from shoal.job import load
from shoal.planners import planning
from shoal.simulation.jobs import rehearse
from shoal.simulation.virtual.faults import Leave

pytestmark = pytest.mark.system

ZERO, DIRECT = "mixing.name=zero", "mixing.name=direct-all-reduce"


def moments(folder: Path, step: int) -> list[int]:
    """Bytes of each worker."""
    return [sum(t.nbytes for key, t in own.items() if "exp_avg" in key) for own in states(folder, step)]


@pytest.mark.parametrize("workers", [1, 2, 5])
def test_zero_trains_like_one_process(job_file: Path, workers: int) -> None:
    check_exact(load(job_file, (*BASE, ZERO)), clusters.local(workers), steps=3)


@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
def test_zero_is_bit_identical_to_direct_all_reduce(job_file: Path, tmp_path: Path, optimizer: str) -> None:
    sets = (*BASE, *SETS, f'optimizer={{name="{optimizer}", clip=0.5}}', "run.precision=float32")
    for name, mixing in (("zero", ZERO), ("direct", DIRECT)):
        copied(job_file, tmp_path / name, (*sets, mixing), 3, resume=False)
    one = joined(tmp_path / "zero", 3)
    other = joined(tmp_path / "direct", 3)
    assert one.keys() == other.keys() and all(torch.equal(one[key], other[key]) for key in one)


def test_the_plan_does_not_overstate_the_memory_saved(job_file: Path, tmp_path: Path) -> None:
    copied(job_file, tmp_path, (*BASE, *SETS, ZERO), 3, resume=False)
    kept = moments(tmp_path, 3)
    less, more = (planning.plan(load(job_file, (*BASE, each)), clusters.local(3)) for each in (ZERO, DIRECT))
    spared = sum(kept) - max(kept)
    assert max(kept) < 0.45 * sum(kept)
    assert spared / 2 < more.costs.memory_bytes - less.costs.memory_bytes <= spared


def test_other_workers_and_mixings_resume_with_the_whole_optimizer_state(job_file: Path, tmp_path: Path) -> None:
    alone = copied(job_file, tmp_path / "alone", (*BASE, *SETS, "run.steps=5"), 1, resume=False)
    reports = []
    for steps, (workers, mixing) in enumerate([(3, DIRECT), (3, ZERO), (3, ZERO), (2, ZERO), (2, DIRECT)], start=1):
        sets = (*BASE, *SETS, mixing, f"run.steps={steps}")
        reports += copied(job_file, tmp_path / "run", sets, workers, resume=steps > 1)
        copies = 1 if mixing == ZERO else workers
        assert sum(moments(tmp_path / "run", steps)) == copies * sum(moments(tmp_path / "alone", 5))
    assert losses(reports) == pytest.approx(losses(alone), abs=1e-9)


def test_training_stops_without_the_optimizer_state_of_a_departed_worker(job_file: Path) -> None:
    job = load(job_file, (*BASE, ZERO))
    cluster = clusters.local(3)
    with pytest.raises(UserError, match="optimizer state that no other has"):
        rehearse(job, cluster, planning.plan(job, cluster), faults=[Leave("worker-1", 1)]).or_raise()
