"""AD-PSGD's common count: fast workers take over a straggler's samples, and the run still trains on each once."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from released.stored import command
from shoal import cluster as clusters
from shoal.errors import PeerLost
from shoal.job import Job, recipes
from shoal.planners import planning
from shoal.runtime.step.trainer import Trainer
from shoal.runtime.worker import Report, RunFolder
from shoal.simulation.jobs.simulate import Rehearsal, rehearse
from shoal.simulation.virtual.faults import Crash, Freeze

pytestmark = pytest.mark.system

CLUSTER = clusters.parse("""
defaults.within_island = { latency = "1 ms", bandwidth = "1 Gbps" }
device = [{ name = "w", count = 4, speed = "0.01 GFLOP/s", memory = "1 GiB" }]
""")
SETTINGS = (
    *recipes.load("ad-psgd").overrides,
    'model={factory="runtime.worker.networks:Bigram", args={vocab=256, dropout=0.1}}',
    "batch.size=8",
    "run.steps=12",
    'simulate={straggler="w-3", slowdown=4}',
)
OWN = "mixing.count=own"


class Batch(NamedTuple):
    worker: str
    lr: float
    samples: tuple[int, ...]
    seed: tuple[str, int]


@pytest.fixture
def batches(monkeypatch: pytest.MonkeyPatch) -> list[Batch]:
    """Grows by every batch that a worker computes."""
    computed = []
    original = Trainer._computation

    def recording(trainer: Trainer, t: int, micros: list[Sequence[int]], ready: Any) -> Any:
        samples = tuple(sample for micro in micros for sample in micro)
        computed.append(Batch(trainer.world.me, trainer.blocks[0].lr, samples, (trainer.pipeline.seed_key, t)))
        return original(trainer, t, micros, ready)

    monkeypatch.setattr(Trainer, "_computation", recording)
    return computed


def run(job: Job, **options: Any) -> Rehearsal:
    return rehearse(job, CLUSTER, planning.plan(job, CLUSTER), **options).or_raise()


@pytest.mark.parametrize("straggler", ["w-0", "w-3"], ids=["active leader", "passive"])
def test_a_run_takes_the_time_of_the_summed_speeds(make_job: Callable[..., Job], straggler: str) -> None:
    """Three workers and a quarter, against four quarters. The end may wait for two of the straggler's batches."""
    settings = (*SETTINGS, "run.steps=40", f"simulate.straggler={straggler}")
    slow_batch_s = run(make_job(*settings, OWN), timing=True).seconds / 40
    seconds = run(make_job(*settings), timing=True).seconds
    assert 40 / 3.25 <= seconds / slow_batch_s <= 40 / 3.25 + 2


def test_a_stopped_and_resumed_run_trains_on_each_batch_once_at_its_rate(
    make_job: Callable[..., Job], batches: list[Batch], tmp_path: Path
) -> None:
    run(make_job(*SETTINGS, OWN))
    expected = sorted((batch.samples, batch.lr) for batch in batches)
    batches.clear()
    job = make_job(*SETTINGS, "run.eval_every=6", "run.checkpoint_every=4")
    reports: list[Report] = []
    options = {"folder": RunFolder(tmp_path).make(), "tell": reports.append}
    stopped = run(job, should_stop=lambda: len(batches) > 16, **options)
    (step,) = {outcome.step for outcome in stopped.outcomes.values()}
    assert len(batches) == 4 * step < 4 * 12
    run(job, resume=True, **options)
    assert sorted((batch.samples, batch.lr) for batch in batches) == expected
    assert len({batch.seed for batch in batches}) == len(batches)
    counts = Counter(batch.worker for batch in batches)
    assert counts.pop("w-3") < 12 < min(counts.values())
    losses = {report.fields["step"]: report.fields["loss"] for report in reports if report.kind == "eval"}
    assert losses[12] < losses[6]


def test_unequal_shares_leave_out_no_sample(make_job: Callable[..., Job], batches: list[Batch]) -> None:
    settings = (*SETTINGS, "batch.size=7", "run.steps=5")
    run(make_job(*settings, OWN))
    expected = {sample for batch in batches for sample in batch.samples}
    batches.clear()
    run(make_job(*settings))
    samples = [sample for batch in batches for sample in batch.samples]
    assert expected <= set(samples)
    assert len(samples) < len(expected) + 2


@pytest.mark.parametrize("lost", ["w-0", "w-2"])
def test_a_lost_worker_is_named(make_job: Callable[..., Job], lost: str) -> None:
    with pytest.raises(PeerLost, match=lost):
        run(make_job(*SETTINGS), timing=True, faults=[Crash(lost, 0.3)])


@pytest.mark.parametrize("frozen", CLUSTER.peers)
def test_a_frozen_worker_is_awaited_only_until_the_deadline(make_job: Callable[..., Job], frozen: str) -> None:
    job = make_job(*SETTINGS, 'run.peer_deadline="30 s"')
    resumed = run(job, timing=True, faults=[Freeze(frozen, at=0.3, seconds=10)])
    assert {outcome.step for outcome in resumed.outcomes.values()} == {12}
    faults = [Freeze(frozen, at=0.3, seconds=60)]
    with pytest.raises(PeerLost, match=frozen):
        run(job, timing=True, faults=faults)


def test_explain_replays_the_run_and_advises_no_other_shares(job_file: Path, tmp_path: Path) -> None:
    cluster = tmp_path / "cluster.toml"
    cluster.write_text(clusters.dump(CLUSTER))
    settings = (f"--set={setting}" for setting in SETTINGS)
    command("train", job_file, *settings, f"--cluster={cluster}", "--world=virtual", f"--runs={tmp_path}")
    printed = command("explain", next(tmp_path.glob("*/1")), "--json")
    explained = json.loads(printed)
    assert explained["replayed_s"] == pytest.approx(explained["step_s"], rel=0.05)
    assert "slow device" in printed
    assert "adapt_every" not in printed


def test_adaptive_shares_keep_separate_counts(make_job: Callable[..., Job], batches: list[Batch]) -> None:
    job = make_job(*SETTINGS, "batch.adapt_every=2", "run.steps=4")
    assert any("is not used with batch.adapt_every" in note for note in planning.fit(job, CLUSTER).notes)
    run(job)
    assert Counter(batch.worker for batch in batches) == dict.fromkeys(CLUSTER.peers, 4)
