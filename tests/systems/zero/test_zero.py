"""Sharded optimizer state and parameters: each vector is at one worker, and training is that of all-reduce."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch

from runtime.worker.exact import check_exact
from runtime.worker.networks import bigram
from runtime.worker.pipelines import BASE, Steps
from runtime.worker.test_other_plan import SETS, copied, joined, losses, states
from shoal import cluster as clusters
from shoal.core.state import Block
from shoal.core.world import World
from shoal.errors import UserError
from shoal.job import load
from shoal.planners import planning
from shoal.runtime.worker.worker import assemble
from shoal.simulation.jobs import rehearse
from shoal.simulation.virtual.faults import Leave
from worlds.processes import Crowd

pytestmark = pytest.mark.system

ZERO, DIRECT = "mixing.name=zero", "mixing.name=direct-all-reduce"
SHARDED = 'mixing={name="zero", shard_parameters=true, bucket="2 KiB"}'
DEEP = bigram(layers=6)


def moments(folder: Path, step: int) -> list[int]:
    """Bytes of each worker."""
    return [sum(t.nbytes for key, t in own.items() if "exp_avg" in key) for own in states(folder, step)]


@pytest.mark.parametrize("workers", [1, 2, 5])
def test_zero_trains_like_one_process(job_file: Path, workers: int) -> None:
    check_exact(load(job_file, (*BASE, ZERO)), clusters.local(workers), steps=3)


@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
def test_zero_is_bit_identical_to_direct_all_reduce(job_file: Path, tmp_path: Path, optimizer: str) -> None:
    sets = (*BASE, *SETS, bigram(layers=2), f'optimizer={{name="{optimizer}", clip=0.5}}', "run.precision=float32")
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
    alone = copied(job_file, tmp_path / "alone", (*BASE, *SETS, bigram(layers=2), "run.steps=5"), 1, resume=False)
    reports = []
    for steps, (workers, mixing) in enumerate([(3, DIRECT), (3, ZERO), (3, ZERO), (2, ZERO), (2, DIRECT)], start=1):
        sets = (*BASE, *SETS, bigram(layers=2), mixing, f"run.steps={steps}")
        reports += copied(job_file, tmp_path / "run", sets, workers, resume=steps > 1)
        copies = 1 if mixing == ZERO else workers
        assert sum(moments(tmp_path / "run", steps)) == copies * sum(moments(tmp_path / "alone", 5))
    assert losses(reports) == pytest.approx(losses(alone), abs=1e-9)


def test_training_stops_without_the_optimizer_state_of_a_departed_worker(job_file: Path) -> None:
    job = load(job_file, (*BASE, ZERO))
    cluster = clusters.local(3)
    with pytest.raises(UserError, match="optimizer state that no other has"):
        rehearse(job, cluster, planning.plan(job, cluster), faults=[Leave("worker-1", 1)]).or_raise()


def ministages(count: int) -> str:
    return f'plan={{name="zorse", groups=2, ministages={count}, schedule="ministages"}}'


@pytest.mark.parametrize(("workers", "recompute"), [(4, "false"), (5, "true")])
def test_sharded_parameters_train_like_one_process(job_file: Path, workers: int, recompute: str) -> None:
    settings = (*BASE, DEEP, SHARDED, ministages(3), f"plan.recompute={recompute}")
    plan = check_exact(load(job_file, settings), clusters.local(workers, islands=2), steps=3)
    assert len(plan.routes[0].segments) == 6 and len(plan.routes) > 1


def allocated(block: Block) -> int:
    return block.x.untyped_storage().nbytes() + block.wire.untyped_storage().nbytes()


@dataclass(frozen=True, slots=True)
class Borrowing(Steps):
    """Returns the bytes that other workers' buckets take after each step, and when they are whole."""

    async def __call__(self, world: World) -> tuple[list[int], int]:
        parts = assemble(world, self.loaded(), self.plan())
        lent = {
            block
            for stage in parts.trainer.pipeline.stages.values()
            if stage.lent_edges
            for block in stage.watch.blocks
        }
        borrowed = [block for block in parts.blocks if not block.stepped_here and block not in lent]
        after_steps = []
        for t in range(self.steps):
            await parts.trainer.step(t)
            after_steps.append(sum(map(allocated, borrowed)))
            await parts.mixing.settle()
            for block in parts.blocks:
                block.x.numpy()  # as a checkpoint does
        await parts.mixing.leave()
        return after_steps, sum(map(allocated, borrowed))


def test_real_processes_free_the_buckets_of_others(crowd: Crowd, job_file: Path) -> None:
    program = Borrowing(job_file, (*BASE, DEEP, SHARDED, ministages(3)), 4, steps=3).with_plan()
    endings = crowd.run(program, program.plan().peers)
    assert [ending.trace for ending in endings.values() if ending.error] == []
    assert all(ending.value[0] == [0, 0, 0] and ending.value[1] > 0 for ending in endings.values())


@pytest.mark.parametrize("size", [8, 32])
def test_a_ministage_is_fetched_at_most_twice_per_step(job_file: Path, size: int) -> None:
    job = load(job_file, (*BASE, DEEP, SHARDED, ministages(4), f"batch.size={size}", "run.steps=1"))
    cluster = clusters.local(4, islands=2)
    done = rehearse(job, cluster, planning.plan(job, cluster), timing=True).or_raise()
    parts = [span.args.get("part", ()) for trace in done.traces.values() for span in trace.spans if span.lane == "send"]
    assert max(Counter(str(part) for part in parts if "reply" in part).values()) == 2


def test_a_run_with_sharded_parameters_evaluates_and_resumes(job_file: Path, tmp_path: Path) -> None:
    sets = (*BASE, *SETS, DEEP, ministages(3), "run.eval_every=2")
    whole = copied(job_file, tmp_path / "whole", (*sets, ZERO, "run.steps=5"), 4, resume=False)
    copied(job_file, tmp_path / "run", (*sets, SHARDED), 4, resume=False)
    resumed = copied(job_file, tmp_path / "run", (*sets, SHARDED, "run.steps=5"), 4, resume=True)
    assert losses(resumed) == pytest.approx(losses(whole)[-2:], abs=1e-9)
