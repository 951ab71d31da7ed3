"""A checkpoint goes on under another plan: other cuts, another number of workers, another mixing."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from pathlib import Path

import pytest
import safetensors.torch
import torch
from torch import Tensor

from runtime.worker.networks import NET, bigram
from runtime.worker.pipelines import BASE, planned, route
from shoal import cluster as clusters
from shoal.core.state import checkpoint, merge
from shoal.errors import UserError
from shoal.job import load
from shoal.planners import Draft, planning
from shoal.runtime.worker import Report, RunFolder
from shoal.simulation.jobs import rehearse

pytestmark = pytest.mark.system

TIED = bigram(layers=2)
MODELS = {"tied": (*BASE, TIED), "residual": (*BASE, *NET)}
SETS = ("batch={size=6, micro=2}", 'schedule={name="constant", warmup=0}', "run.eval_batches=3", "run.eval_every=1")
CUTS = [
    pytest.param((1, 3, 4), (0, 1, 0, 2), id="other", marks=pytest.mark.slow),
    pytest.param((2, 4), (0, 1, 2), id="three", marks=pytest.mark.slow),
    pytest.param((3,), (1, 0), id="two"),
    pytest.param((), (0,), id="one"),
]


def piped(
    job_file: Path, folder: Path, sets: Sequence[str], cuts: Sequence[int], devices: Sequence[int], *, resume: bool
) -> list[Report]:
    job = load(job_file, sets)
    workers = max(devices) + 1
    plan = planned(job, workers, lambda n: Draft(routes=(route(6, [*devices], [*cuts], n),), micro=2))
    cluster = clusters.local(workers, islands=min(2, workers))
    reports = list[Report]()
    rehearse(job, cluster, plan, folder=RunFolder(folder).make(), resume=resume, tell=reports.append).or_raise()
    return reports


def copied(job_file: Path, folder: Path, sets: Sequence[str], workers: int, *, resume: bool) -> list[Report]:
    job = load(job_file, sets)
    cluster = clusters.local(workers)
    reports = list[Report]()
    plan = planning.plan(job, cluster)
    rehearse(job, cluster, plan, folder=RunFolder(folder).make(), resume=resume, tell=reports.append).or_raise()
    return reports


def states(folder: Path, step: int) -> list[dict[str, Tensor]]:
    stored = checkpoint.find(folder / "checkpoints", step)
    return [safetensors.torch.load_file(stored.path / info.file) for _, info in sorted(stored.shards.items())]


def joined(folder: Path, step: int) -> dict[str, Tensor]:
    return {name: value for own in states(folder, step) for name, value in own.items()}


def losses(reports: Sequence[Report]) -> list[float]:
    return [report.fields["loss"] for report in reports if report.kind == "eval"]


@pytest.mark.each_value_once
@pytest.mark.parametrize(("cuts", "devices"), CUTS)
@pytest.mark.parametrize("model", sorted(MODELS))
def test_resuming_with_other_cuts_equals_the_uninterrupted_run(
    job_file: Path, tmp_path: Path, model: str, cuts: Sequence[int], devices: Sequence[int]
) -> None:
    """Parameters, moments and running statistics; more devices, fewer, and one."""
    sets = (*MODELS[model], *SETS)
    first = (1, 2, 4), (0, 1, 0, 2)
    whole = piped(job_file, tmp_path / "whole", (*sets, "run.steps=5"), *first, resume=False)
    before = piped(job_file, tmp_path / "cut", (*sets, "run.steps=3"), *first, resume=False)
    reports = piped(job_file, tmp_path / "cut", (*sets, "run.steps=5"), cuts, devices, resume=True)
    assert reports[0].fields["first_step"] == 3
    assert losses(before) + losses(reports) == pytest.approx(losses(whole), abs=1e-9)
    one = joined(tmp_path / "whole", 5)
    other = joined(tmp_path / "cut", 5)
    assert set(one) == set(other) and any(name.startswith("optimizer.exp_avg/") for name in one)
    assert all(torch.allclose(value, other[name], rtol=0, atol=1e-7) for name, value in one.items())


@pytest.mark.parametrize("mixing", ["all-reduce", "gossip"])
def test_a_run_resumes_with_fewer_and_then_more_workers(job_file: Path, tmp_path: Path, mixing: str) -> None:
    """All-reduce is one process on the joined batch however many share it; gossip goes on from the workers' mean."""
    planned_mixing = (
        'mixing={name="all-reduce"}' if mixing == "all-reduce" else 'mixing={name="gossip", topology="ring"}'
    )
    sets = (*BASE, TIED, *SETS, planned_mixing)
    alone = copied(job_file, tmp_path / "alone", (*sets, 'mixing={name="all-reduce"}', "run.steps=6"), 1, resume=False)
    reported = []
    distance = []
    for workers, steps in ((4, 2), (3, 4), (6, 6)):
        reports = copied(job_file, tmp_path / "run", (*sets, f"run.steps={steps}"), workers, resume=workers != 4)
        reported += losses(reports)
        distance += [report.fields["drift"] for report in reports if report.kind == "eval"]
        assert reports[0].fields["first_step"] == steps - 2
    assert len(reported) == 6
    if mixing == "all-reduce":
        assert reported == pytest.approx(losses(alone), abs=1e-9)
    else:
        assert all(d > 0 for d in distance)
        assert all(after < before for before, after in itertools.pairwise(reported)), (
            reported
        )  # it learns, without a jump back


def test_resuming_with_another_weight_decay_is_refused(job_file: Path, tmp_path: Path) -> None:
    base = (*BASE, TIED, *SETS)
    copied(job_file, tmp_path, (*base, 'mixing={name="gossip", topology="ring"}', "run.steps=1"), 3, resume=False)
    other = ('mixing={name="all-reduce"}', "run.steps=2", "optimizer.weight_decay=0.5")
    with pytest.raises(UserError, match=r"optimizer\.weight_decay"):
        copied(job_file, tmp_path, (*base, *other), 3, resume=True)


def test_betas_may_change_from_all_reduce_to_gossip_alone(job_file: Path, tmp_path: Path) -> None:
    """The new rate counts: with next to none the parameters stay where they were."""
    base = (*BASE, TIED, *SETS)
    copied(job_file, tmp_path, (*base, 'mixing={name="all-reduce"}', "run.steps=2"), 3, resume=False)
    merged_state = joined(tmp_path, 2)
    gossip = ('mixing={name="gossip", topology="ring"}', "run.steps=3")
    tuned = ("optimizer.lr=1e-30", "optimizer.betas=[0.95, 0.99]")
    for change, refused in (
        (('mixing={name="local-sgd"}', "run.steps=3", *tuned), r"optimizer\.betas"),
        ((*gossip, *tuned, "optimizer.weight_decay=0.5"), r"optimizer\.weight_decay"),
    ):
        with pytest.raises(UserError, match=refused):
            copied(job_file, tmp_path, (*base, *change), 3, resume=True)
    assert copied(job_file, tmp_path, (*base, *gossip, *tuned), 3, resume=True)[0].fields["first_step"] == 2
    after = joined(tmp_path, 3)
    for name in (name for name in merged_state if name.startswith("model/")):
        torch.testing.assert_close(after[name], merged_state[name], rtol=0, atol=1e-15)
    with pytest.raises(UserError, match=r"optimizer\.betas"):
        copied(job_file, tmp_path, (*base, *gossip, "run.steps=4", tuned[0]), 3, resume=True)


def test_resuming_with_another_mixing_resets_its_state(job_file: Path, tmp_path: Path) -> None:
    """DiLoCo's anchor is where the run goes on, not where it began; then on with gossip and with all-reduce."""
    base = (*BASE, TIED, *SETS)
    copied(job_file, tmp_path, (*base, 'mixing={name="all-reduce"}', "run.steps=2"), 3, resume=False)
    merged_state = joined(tmp_path, 2)
    copied(job_file, tmp_path, (*base, 'mixing={name="diloco", period=50}', "run.steps=3"), 3, resume=True)
    anchors = {k.partition("/")[2]: v for k, v in joined(tmp_path, 3).items() if k.startswith("mixing.diloco.anchor/")}
    assert anchors and all(torch.equal(value, merged_state[f"model/{name}"]) for name, value in anchors.items())
    for mixing, steps in (('mixing={name="gossip", topology="ring"}', 4), ('mixing={name="all-reduce"}', 5)):
        reports = copied(job_file, tmp_path, (*base, mixing, f"run.steps={steps}"), 3, resume=True)
        assert reports[0].fields["first_step"] == steps - 1
        assert not any(name.startswith("mixing") for name in joined(tmp_path, steps))


def test_islands_may_resume_with_another_mixing_between_them(job_file: Path, tmp_path: Path) -> None:
    base = (*BASE, TIED, *SETS)
    gossip, diloco = (
        f'mixing={{name="hierarchical", {variant}}}'
        for variant in ('topology="ring"', 'between={name="diloco", period=9}')
    )
    copied(job_file, tmp_path, (*base, gossip, "run.steps=1"), 2, resume=False)
    assert copied(job_file, tmp_path, (*base, diloco, "run.steps=2"), 2, resume=True)[0].fields["first_step"] == 1
    assert any(name.startswith("mixing.diloco.anchor/") for name in joined(tmp_path, 2))


def test_replicas_are_averaged_when_shards_are_merged(job_file: Path, tmp_path: Path) -> None:
    """Parameters and moments of replicas that differ, in float64; another topology begins from there."""
    base = (*BASE, TIED, *SETS)
    copied(job_file, tmp_path, (*base, 'mixing={name="gossip", topology="ring"}', "run.steps=2"), 3, resume=False)
    before = states(tmp_path, 2)
    tensors, _ = merge.merged(checkpoint.find(tmp_path / "checkpoints", 2))
    assert set(tensors) == set(before[0])
    assert any(not torch.equal(before[0][name], before[1][name]) for name in tensors)
    for name, value in tensors.items():
        torch.testing.assert_close(value, torch.stack([own[name] for own in before]).mean(0), rtol=1e-12, atol=1e-15)
    complete = (*base, 'mixing={name="gossip", topology="complete"}', "run.steps=3")
    assert copied(job_file, tmp_path, complete, 3, resume=True)[0].fields["first_step"] == 2


def test_a_mixing_with_an_optimizer_of_its_own_cannot_begin_in_mid_run(job_file: Path, tmp_path: Path) -> None:
    base = (*BASE, TIED, *SETS)
    copied(job_file, tmp_path, (*base, 'mixing={name="all-reduce"}', "run.steps=1"), 2, resume=False)
    with pytest.raises(UserError, match=r"mixing\.name: it has its own optimizer, so it cannot start"):
        copied(job_file, tmp_path, (*base, 'mixing={name="one-bit-adam", freeze=1}', "run.steps=2"), 2, resume=True)


@pytest.mark.parametrize("mixing", ["one-bit-adam", "zero-one-adam"])
def test_a_mixing_with_an_optimizer_of_its_own_keeps_its_moments(job_file: Path, tmp_path: Path, mixing: str) -> None:
    """Without a codec and clipping, the number of workers does not change the result."""
    own = (f'mixing={{name="{mixing}", freeze=2, codec="none"}}', 'optimizer={name="adamw", lr=1e-3}')
    base = (*BASE, TIED, *SETS, *own)
    copied(job_file, tmp_path / "whole", (*base, "run.steps=4"), 1, resume=False)
    copied(job_file, tmp_path, (*base, "run.steps=3"), 2, resume=False)
    copied(job_file, tmp_path, (*base, "run.steps=4"), 1, resume=True)
    torch.testing.assert_close(states(tmp_path, 4), states(tmp_path / "whole", 4))
    copied(job_file, tmp_path, (*base, 'mixing={name="all-reduce"}', "run.steps=5"), 1, resume=True)
    assert [key for key in states(tmp_path, 5)[0] if key.startswith("mixing")] == []


def test_a_missing_shard_is_named(job_file: Path, tmp_path: Path) -> None:
    base = (*BASE, TIED, *SETS, 'mixing={name="all-reduce"}')
    copied(job_file, tmp_path, (*base, "run.steps=1"), 3, resume=False)
    next((tmp_path / "checkpoints" / "step-00000001").glob("worker-2*")).unlink()
    with pytest.raises(UserError, match="no complete checkpoint"):
        copied(job_file, tmp_path, (*base, "run.steps=2"), 2, resume=True)
