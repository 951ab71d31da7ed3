"""Jobs of several workers on one GPU learn what they learn on CPUs."""

from __future__ import annotations

from pathlib import Path

import pytest

from gpu.jobs import loss, train
from runtime.worker.networks import NET
from wrapper.loops import Loops

pytestmark = [pytest.mark.system, pytest.mark.gpu]

PLAIN = "model.args={vocab=256, layers=2, width=32, heads=2}"
JOBS = {
    "all-reduce": (PLAIN,),
    "gossip": (PLAIN, 'mixing={name="gossip", topology="ring", bucket="16 KiB"}'),
    "int8 gossip": (PLAIN, 'mixing={name="gossip", topology="ring", codec="int8"}'),
    "bfloat16": (PLAIN, 'run.precision="bfloat16"'),
    "running statistics": NET,
    "pipeline": (PLAIN, 'plan={name="even"}'),
    "recomputing pipeline": (PLAIN, 'plan={name="even", recompute=true}'),
    "zero-bubble, compressed": (PLAIN, 'plan={name="even", schedule="zero-bubble"}', 'compress={name="fp16"}'),
}


@pytest.mark.parametrize("kind", JOBS)
def test_a_job_learns_the_same(loops: Loops, job_file: Path, device: str, kind: str) -> None:
    there = train(loops, job_file, JOBS[kind], [device])
    here = train(loops, job_file, JOBS[kind], ["cpu"])
    assert loss(there) == pytest.approx(loss(here), rel=2e-2 if kind == "bfloat16" else 2e-3)
    if kind == "all-reduce":
        assert there[0].digest == there[1].digest


def test_dropout_and_more_workers_than_cards(loops: Loops, job_file: Path, device: str) -> None:
    found = train(loops, job_file, (), [device], workers=4)
    assert len({outcome.digest for outcome in found}) == 1 and loss(found) < 5.6


def test_an_engine_sums_where_workers_share_a_card(loops: Loops, job_file: Path, device: str) -> None:
    """Gloo, since NCCL refuses it."""
    ring = train(loops, job_file, (PLAIN,), [device])
    assert loss(train(loops, job_file, (PLAIN,), [device], collective="engine")) == pytest.approx(loss(ring), rel=1e-3)


@pytest.mark.parametrize("collective", ["ring", "engine"])
def test_two_cards(loops: Loops, job_file: Path, cards: list[str], collective: str) -> None:
    found = train(loops, job_file, (PLAIN,), cards, collective=collective)
    assert loss(found) == pytest.approx(loss(train(loops, job_file, (PLAIN,), ["cpu"])), rel=2e-3)


def test_a_pipeline_over_a_card_and_the_processor(loops: Loops, job_file: Path, device: str) -> None:
    found = train(loops, job_file, JOBS["pipeline"], [device, "cpu"])
    assert loss(found) == pytest.approx(loss(train(loops, job_file, JOBS["pipeline"], ["cpu"])), rel=2e-3)
