"""Pipelines against plain training in one process, in virtual time and in real processes."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from runtime.worker.networks import PERCEPTRON, SPELLER, SPELLER_LAYERS
from runtime.worker.pipelines import BASE, Steps, largest_difference, single_process, virtual
from shoal.errors import ShoalError
from shoal.simulation.virtual.faults import Crash
from worlds.processes import Crowd

pytestmark = pytest.mark.system

ABA = (
    'plan={name="manual", devices=["worker-0", "worker-1", "worker-0", "worker-2"], '
    'cuts=["blocks.0", "blocks.1", "norm"]}'
)
PLANS = [
    'plan={name="even"}',
    'plan={name="even", schedule="gpipe"}',
    'plan={name="even", schedule="interleaved"}',
    'plan={name="even", schedule="zero-bubble"}',
    'plan={name="even", recompute=true}',
    'plan={name="equal-compute", schedule="zero-bubble", recompute=true}',
    ABA,
    ABA.replace("manual", 'manual", schedule="ministages'),
]


@pytest.mark.quick_cases('{name="even"}')
@pytest.mark.smoke
@pytest.mark.parametrize("plan", PLANS, ids=lambda plan: plan[5:60])
def test_a_pipeline_trains_like_one_process(job_file: Path, plan: str) -> None:
    """Tied embedding across stages, a last micro-batch of one sample, clipping by the norm over all stages."""
    steps = Steps(job_file, (*BASE, plan), 3)
    assert largest_difference(virtual(steps), single_process(steps.loaded())) < 1e-10


def test_offloaded_stages_of_one_device_train_like_one_process(job_file: Path) -> None:
    plan = ABA.replace("worker-2", "worker-0").replace("manual", 'manual", schedule="ministages')
    steps = Steps(job_file, (*BASE, plan, 'memory={name="window", activations="0 B"}'), 3)
    assert largest_difference(virtual(steps), single_process(steps.loaded())) < 1e-10


@pytest.mark.parametrize("micro", [1, 2, 3, 7])
def test_any_number_of_micro_batches_trains_like_one_process(job_file: Path, micro: int) -> None:
    steps = Steps(job_file, (*BASE, PLANS[0], f"batch.micro={micro}"), 3)
    assert largest_difference(virtual(steps), single_process(steps.loaded())) < 1e-10


DROPOUT = "model.args={layers=2, width=16, heads=2, dropout=0.2}"


@pytest.mark.parametrize("plan", [PLANS[0], PLANS[1], PLANS[3], ABA], ids=["1f1b", "gpipe", "zero-bubble", "aba"])
def test_a_pipeline_is_bit_identical_in_both_worlds(job_file: Path, crowd: Crowd, plan: str) -> None:
    steps = Steps(job_file, (*BASE, plan, DROPOUT, 'run.precision="float32"', "run.seed=1234"), 3)
    steps = steps.with_plan()
    endings = crowd.run(steps, list(steps.plan().peers))
    expected = virtual(steps)
    for peer, ending in endings.items():
        assert ending.error is None, ending.trace
        assert all(torch.equal(value, expected[peer][name]) for name, value in ending.value.items())


@pytest.mark.parametrize("schedule", ["1f1b", "zero-bubble"])
def test_whole_modules_are_equal_to_the_bit_in_both_worlds(job_file: Path, crowd: Crowd, schedule: str) -> None:
    """With dropout, in float32, where nothing could be captured."""
    plan = f'plan={{name="even", schedule="{schedule}", {SPELLER_LAYERS}}}'
    steps = Steps(job_file, (*BASE, SPELLER.format(dropout=0.2), plan, 'run.precision="float32"', "run.seed=1234"), 3)
    steps = steps.with_plan()
    endings = crowd.run(steps, list(steps.plan().peers))
    expected = virtual(steps)
    for peer, ending in endings.items():
        assert ending.error is None, ending.trace
        assert all(torch.equal(value, expected[peer][name]) for name, value in ending.value.items())


@pytest.mark.parametrize("compress", ["{}", '{name="top-k", ratio=0.25}'], ids=["dense", "top-k"])
def test_autocast_is_equal_to_the_bit_in_both_worlds(job_file: Path, crowd: Crowd, compress: str) -> None:
    """bfloat16 between stages, as it is and encoded."""
    steps = Steps(job_file, (*BASE, *PERCEPTRON, PLANS[0], 'run.precision="bfloat16"', f"compress={compress}"), 3)
    steps = steps.with_plan()
    endings = crowd.run(steps, list(steps.plan().peers))
    expected = virtual(steps)
    assert {edge.dtype for edge in steps.plan().routes[0].edges} == {"bfloat16"}
    for peer, ending in endings.items():
        assert ending.error is None, ending.trace
        assert all(torch.equal(value, expected[peer][name]) for name, value in ending.value.items())


def test_whole_modules_draw_the_same_masks_wherever_they_are_cut(job_file: Path) -> None:
    base = (*BASE, SPELLER.format(dropout=0.2))
    plans = 'name="even"', 'name="even", recompute=true', 'name="manual", devices=["worker-0"], cuts=[]'
    result = [virtual(Steps(job_file, (*base, f"plan={{{plan}, {SPELLER_LAYERS}}}"), 3)) for plan in plans]
    for other in result[1:]:
        merged = {name: value for values in other.values() for name, value in values.items()}
        assert largest_difference(result[0], merged) < 1e-12


def test_recomputation_draws_the_same_masks(job_file: Path) -> None:
    """The schedule does not matter either."""
    overrides = (*BASE, DROPOUT)
    kept = virtual(Steps(job_file, (*overrides, PLANS[0]), 3))
    for plan in (PLANS[1], PLANS[4], 'plan={name="even", schedule="interleaved", recompute=true}'):
        again = virtual(Steps(job_file, (*overrides, plan), 3))
        assert all(torch.equal(v, again[peer][name]) for peer, own in kept.items() for name, v in own.items())


def test_a_mask_does_not_depend_on_the_cut(job_file: Path) -> None:
    overrides = (*BASE, DROPOUT)
    one = virtual(Steps(job_file, (*overrides, 'plan={name="manual", devices=["worker-0"]}'), 1))
    cut = virtual(Steps(job_file, (*overrides, ABA), 3))
    assert largest_difference(cut, one["worker-0"]) < 1e-10


def test_a_lost_stage_is_named(job_file: Path) -> None:
    steps = Steps(job_file, (*BASE, PLANS[0]), 3)
    with pytest.raises(ShoalError, match="worker-1"):
        virtual(steps, faults=[Crash("worker-1", step=1)])
