"""The dense gradient of a tied embedding is summed early, and the lookups' rows follow."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from runtime.worker import test_published_stages
from runtime.worker.test_module_stages import plan_of
from runtime.worker.test_published_stages import DECODER, LORA, apart, published
from runtime.worker.test_unequal_records import A, homes, train
from shoal.core.plan import Plan
from shoal.core.world import dense
from shoal.errors import BadMessage
from shoal.job import Job
from shoal.mixing import _lookups
from shoal.simulation.jobs.evaluator import rehearsed
from shoal.simulation.virtual.faults import Crash
from worlds.clusters import flat

pytestmark = pytest.mark.system

MakeJob = Callable[..., Job]
SPACE = ord(" ")


@pytest.fixture
def tied(job_file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> MakeJob:
    """Jobs whose embedding has most of the parameters. Its padding token occurs in the data."""
    settings = {**DECODER, "vocab_size": 1024, "tie_word_embeddings": True, "pad_token_id": SPACE}
    monkeypatch.setitem(test_published_stages.CONFIGS, "tied", ("llama", settings))

    def make(*more: str, hops: int = 2, layers: int = 1) -> Job:
        mixing = f'mixing={{name="adaptive", codec="none", late=false, hops={hops}, bucket="2 KiB"}}'
        return published(
            job_file,
            tmp_path / "model",
            "tied",
            'plan={name="data-parallel"}',
            mixing,
            "batch.size=7",
            *more,
            num_hidden_layers=layers,
        )

    return make


@pytest.fixture
def additions(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The number of rows that each member has added in each step."""
    counts = []
    add = _lookups._add

    def counted(block, parts):
        counts.append(sum(len(part.body.tensors[0]) for part in parts))
        add(block, parts)

    monkeypatch.setattr(_lookups, "_add", counted)
    return counts


def without_head(plan: Plan) -> Plan:
    return replace(plan, blocks=tuple(replace(block, head=None) for block in plan.blocks))


@pytest.mark.parametrize(("workers", "hops"), [(2, 1), (3, 2)])
def test_it_equals_one_process(tied: MakeJob, additions: list[int], workers: int, hops: int) -> None:
    job = tied(hops=hops)
    assert apart(job, Plan.from_json(plan_of(job, workers).to_json())) < 1e-4
    assert len(additions) == 2 * workers
    assert all(additions)


def test_a_step_waits_less_for_the_network(tied: MakeJob) -> None:
    job = tied("batch.size=4", layers=4)
    plan = plan_of(job, 2)
    compute_s = 2 * (plan.costs.forward_flops + plan.costs.backward_flops) / 1e6
    nbytes = 4 * sum(piece.numel for block in plan.blocks for piece in block.slices)
    cluster = flat(2, latency=1e-4, bandwidth=4 * nbytes / compute_s, flops=1e6, memory_bandwidth=1e12)
    cluster = replace(
        cluster, devices=tuple(replace(d, name=name) for d, name in zip(cluster.devices, plan.peers, strict=True))
    )
    early, together = (rehearsed(job, cluster, each).step_s - compute_s for each in (plan, without_head(plan)))
    assert 0 < early < 0.6 * together


def test_spares_and_the_survivors_of_a_failure_have_the_same_model(tied: MakeJob, additions: list[int]) -> None:
    job = tied("run.steps=6", "batch.size=2")
    alone = train(job, homes(1))
    assert not additions
    with_spare = train(job, homes(3))
    assert len(additions) == 6 * 3
    failed = train(job, homes(3), Crash("p0001", step=3))
    for played in (with_spare, failed):
        for peer in (A, "p0002"):
            assert played.outcomes[peer].eval_loss == pytest.approx(alone.outcomes[A].eval_loss, rel=1e-5)


@pytest.mark.parametrize("more", [LORA, "data.sequence=64", 'mixing.bucket="1 MB"'])
def test_it_needs_a_trained_embedding_with_few_lookups_in_its_own_bucket(tied: MakeJob, more: str) -> None:
    plan = plan_of(tied(more, "batch.micro=4"), 2)
    assert not any(block.head for block in plan.blocks)


@pytest.mark.parametrize(
    ("ids", "width"), [([0, 1024], 16), ([-1, 3], 16), ([3, 3], 16), ([1, 2], 15), ([1.0, 2.0], 16)]
)
def test_rows_that_do_not_fit_are_refused(
    tied: MakeJob, monkeypatch: pytest.MonkeyPatch, ids: list[float], width: int
) -> None:
    monkeypatch.setattr(_lookups, "dense", lambda *_: dense(torch.tensor(ids), torch.zeros(2, width)))
    job = tied()
    with pytest.raises(BadMessage, match=r"lookups: not rows of model\.embed_tokens\.weight"):
        apart(job, plan_of(job, 2))
