"""Checkpoints by the clock: one peer's clock decides, and all save after the same step, which changes nothing else."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Mapping
from pathlib import Path

import pytest

from runtime.worker.networks import LIGHT
from runtime.worker.programs import Train
from shoal import cluster as clusters
from shoal.core.state import checkpoint
from shoal.job import Job
from shoal.planners import planning
from shoal.runtime.worker import Outcome, RunFolder, work
from shoal.simulation.virtual.faults import Jitter, Leave
from shoal.simulation.virtual.simulation import Simulation
from soak import some
from worlds.processes import SETTINGS, Crowd

pytestmark = pytest.mark.system

MakeJob = Callable[..., Job]
STEPS = 12
RUN = (*LIGHT, f"run.steps={STEPS}", "run.keep=100", "schedule={name='constant', warmup=0}")
NEVER = "run.checkpoint_interval='0 s'"
UNEVEN = Jitter(kind="exponential", spread=1.0, straggler="worker-2", slowdown=3)
"""Under which gossiping workers are steps apart."""


def run(
    job: Job, folder: Path, *, resume: bool = False, faults: tuple[Leave, ...] = ()
) -> tuple[dict[str, Outcome], float]:
    """Outcomes, and how long it took in virtual time."""
    cluster = clusters.local(3, islands=2)
    place = RunFolder(folder).make()
    plan = planning.plan(job, cluster)
    simulation = Simulation(cluster, seed=job.run.seed, threads=1, jitter=UNEVEN, faults=faults)
    return simulation.run(lambda w: work(w, job, plan, folder=place, resume=resume)), simulation.now


def facts(outcomes: Mapping[str, Outcome]) -> list[tuple[str, float | None, int, int]]:
    return [(o.digest, o.eval_loss, o.sent_bytes, o.received_bytes) for o in outcomes.values()]


@pytest.mark.parametrize(
    "mixing",
    some(
        [
            '{name="gossip", topology="ring"}',
            '{name="all-reduce"}',
            '{name="diloco", period=4, fragments=2, overlap=2}',
            '{name="hop", topology="complete", max_gap=2}',
            '{name="parameter-server"}',
        ],
        1,
    ),
)
def test_all_save_after_the_same_step_and_nothing_else_changes(make_job: MakeJob, tmp_path: Path, mixing: str) -> None:
    """Parameters, losses and bytes are those of a run that never saves; after a power cut it goes on to that end."""
    both = [*RUN, f"mixing={mixing}", "optimizer={name='sgd', lr=0.1}"]
    never, seconds = run(make_job(*both, NEVER), tmp_path / "never")
    job = make_job(*both, f"run.checkpoint_interval='{seconds / 5:.9f} s'")
    saving, _ = run(job, tmp_path / "saving")
    assert facts(saving) == facts(never)
    saved = checkpoint.committed(tmp_path / "saving" / "checkpoints")
    assert saved[-1] == STEPS and 2 <= len(saved) <= 6
    for step in saved[1:]:
        shutil.rmtree(checkpoint.step_folder(tmp_path / "saving" / "checkpoints", step))
    resumed, _ = run(job, tmp_path / "saving", resume=True)
    assert [o.digest for o in resumed.values()] == [o.digest for o in never.values()]


def test_the_others_save_a_checkpoint_that_is_due_when_a_member_leaves(make_job: MakeJob, tmp_path: Path) -> None:
    job = make_job(*RUN, 'mixing={name="gossip", topology="ring"}', "run.checkpoint_interval='1 ns'")
    run(job, tmp_path, faults=(Leave("worker-0", 5),))
    saved = {
        step: checkpoint.find(tmp_path / "checkpoints", step) for step in checkpoint.committed(tmp_path / "checkpoints")
    }
    assert {len(result.shards) for step, result in saved.items() if step < 5} == {3}
    assert {tuple(result.shards) for step, result in saved.items() if step > 5} == {("worker-1", "worker-2")}
    assert len([step for step in saved if step > 5]) > 2


def test_timed_checkpoints_keep_a_run_equal_to_its_simulation(crowd: Crowd, job_file: Path, tmp_path: Path) -> None:
    """Two clocks: the real one saves often here, the virtual one never."""
    overrides = (
        *RUN,
        'mixing={name="gossip", topology="ring"}',
        "run.checkpoint_interval='1 ms'",
        f"run.seed={SETTINGS['seed']}",
    )
    names = clusters.local(3, islands=2).peers
    endings = crowd.run(Train(job_file, overrides, 3, folder=tmp_path / "real"), names)
    assert all(ending.error is None for ending in endings.values())
    rehearsed = Simulation(clusters.local(3, islands=2), seed=SETTINGS["seed"], threads=1).run(
        Train(job_file, (*overrides, NEVER), 3, folder=tmp_path / "virtual")
    )
    assert facts({peer: ending.value for peer, ending in endings.items()}) == facts(rehearsed)
    assert len(checkpoint.committed(tmp_path / "real" / "checkpoints")) > 2
    assert checkpoint.committed(tmp_path / "virtual" / "checkpoints") == [STEPS]
