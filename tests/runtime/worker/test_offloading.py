"""Wherever tensors are between their uses, training gives the same bits."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from runtime.worker.networks import NET, SPELLER, SPELLER_LAYERS
from runtime.worker.pipelines import BASE, Steps, virtual
from shoal.utils.trace import Trace
from shoal.worlds.process import run_process
from worlds.processes import Crowd

pytestmark = pytest.mark.system

PLAIN = (*BASE, 'run.precision="float32"')
DROPOUT = "model.args={layers=2, width=16, heads=2, dropout=0.2}"
CHOICES = {
    "window": 'memory={name="window"}',
    "a larger window": 'memory={name="window", room="20 kB"}',
    "room for all": 'memory={name="window", room="1 GB"}',
    "offload": 'memory={name="offload"}',
    "offload the oldest": 'memory={name="offload", room="20 kB"}',
    "window and offload": 'memory={name="window", activations="0 B"}',
}
JOBS = {
    "whole": (),
    "dropout": (DROPOUT,),
    "batch norm": NET,
    "frozen layers": (*NET, 'model.args={freeze="blocks"}'),
    "bfloat16": ('run.precision="bfloat16"',),
    "stages": ('plan={name="even"}', DROPOUT),
    "stages, recomputed": ('plan={name="even", recompute=true}', DROPOUT),
    "stages, weights late": ('plan={name="even", schedule="zero-bubble"}', DROPOUT),
    "two stages on a device": ('plan={name="even", schedule="interleaved"}',),
    "whole modules in stages": (SPELLER.format(dropout=0.2), f'plan={{name="even", {SPELLER_LAYERS}}}'),
    "gossip": ('mixing={name="gossip", topology="ring"}',),
    "lora": ("model.args={layers=2, width=128, heads=2}", 'model.adapt={name="lora", rank=2}'),
    "diloco": ('mixing={name="diloco", period=2}',),
}

QUICK = ("whole", "batch norm", "stages", "stages, weights late", "two stages on a device")


@pytest.mark.each_value_once
@pytest.mark.parametrize("choice", CHOICES)
@pytest.mark.parametrize("job", [pytest.param(job, marks=() if job in QUICK else pytest.mark.slow) for job in JOBS])
def test_offloading_is_bit_identical_to_resident_training(job_file: Path, choice: str, job: str) -> None:
    """With a tied embedding, accumulated gradients, and clipping by the global norm."""
    steps = Steps(job_file, (*PLAIN, *JOBS[job]), 2 + (job == "two stages on a device"))
    expected = virtual(steps)
    actual = virtual(Steps(job_file, (*steps.overrides, CHOICES[choice]), steps.workers))
    assert all(torch.equal(v, actual[peer][name]) for peer, own in expected.items() for name, v in own.items())


@pytest.mark.each_value_once
@pytest.mark.parametrize("choice", ["window", "offload"])
@pytest.mark.parametrize("job", ["whole", "dropout", "batch norm"])
def test_recomputation_of_a_whole_model_is_bit_identical(job_file: Path, choice: str, job: str) -> None:
    """The same masks are drawn again, and running statistics count a pass once."""
    expected = virtual(Steps(job_file, (*PLAIN, *JOBS[job]), 1))["worker-0"]
    for more in ((), (CHOICES[choice],)):
        actual = virtual(Steps(job_file, (*PLAIN, *JOBS[job], "plan.recompute=true", *more), 1))["worker-0"]
        assert all(torch.equal(value, actual[name]) for name, value in expected.items())


@pytest.mark.parametrize("choice", ["window and offload"])
def test_overlapped_transfers_are_bit_identical(job_file: Path, crowd: Crowd, choice: str) -> None:
    """In real processes others carry them, while a virtual worker does one thing after another."""
    steps = Steps(job_file, (*PLAIN, DROPOUT, CHOICES[choice], "run.seed=1234"), 2).with_plan()
    expected = virtual(steps)
    for peer, ending in crowd.run(steps, list(steps.plan().peers)).items():
        assert ending.error is None, ending.trace
        assert all(torch.equal(v, ending.value[name]) for name, v in expected[peer].items())


def test_the_timeline_shows_transfers_that_overlap_computation(job_file: Path) -> None:
    """Parameters come and gradients go while a pass computes, and nothing moves between two passes."""
    trace = Trace()
    alone = ["worker-0"]
    steps = Steps(job_file, (*PLAIN, CHOICES["window"]), 1)
    run_process(steps, me=alone[0], peers=alone, seed=0, threads=1, trace=trace)
    passes = [span for span in trace.spans if span.lane == "compute"]
    moves = [span for span in trace.spans if span.lane in ("to_device", "to_host")]
    assert {(move.lane, move.name) for move in moves} == {("to_device", "load"), ("to_host", "store")}
    assert all(any(each.start <= move.start and move.stop <= each.stop for each in passes) for move in moves)
