"""What a plan says that devices will hold, against every tensor that virtual workers really hold."""

from __future__ import annotations

import gc
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import pytest

from runtime.worker.allocations import Allocations, watched
from runtime.worker.networks import NET, SPELLER, SPELLER_LAYERS
from shoal import cluster as clusters
from shoal.core.plan import Plan
from shoal.core.world import Peer, World
from shoal.errors import UserError
from shoal.job import load
from shoal.planners import planning
from shoal.runtime.worker.worker import assemble
from shoal.simulation.virtual.simulation import Simulation

pytestmark = pytest.mark.system

GPT = ("model.args={layers=8, width=64, heads=4}", "data.sequence=64", "batch={size=16, micro=2}", "run.threads=1",
       'optimizer={name="adamw", clip=1.0}', 'mixing={name="all-reduce"}')  # fmt: skip
SHALLOW = (*GPT, "model.args.layers=4", "batch.size=10")
FOUR = ", ".join(f'"worker-{k}"' for k in range(4))
LAYOUT = f'plan={{name="manual", devices=[{FOUR}], cuts=["blocks.1", "blocks.3", "blocks.5"]%s}}'
"""A block, two, two, and three with the head."""
SHALLOW_LAYOUT = f'plan={{name="manual", devices=[{FOUR}], cuts=["blocks.1", "blocks.2", "blocks.3"]%s}}'
TWICE = f'plan={{name="manual", devices=[{FOUR}, {FOUR}], cuts=["blocks.{{}}"], schedule="interleaved"}}'.replace(
    '"blocks.{}"', ", ".join(f'"blocks.{k}"' for k in range(1, 8))
)
STEM = f'plan={{name="manual", devices=[{FOUR}], cuts=["blocks.0", "blocks.1", "blocks.2"]%s}}'
WIDE = ('model={factory="runtime.worker.networks:Net", args={width=24}, loss="shoal.models.losses:classification"}',
        NET[1], "batch={size=64, micro=8}")  # fmt: skip


def measured(
    job_file: Path, overrides: tuple[str, ...], steps: int = 3, workers: int = 4
) -> tuple[Plan, dict[Peer, list[int]], dict]:
    """The plan; of each device the bytes that it holds after every step, and the most that it held in the last."""
    job = load(job_file, overrides)
    cluster = clusters.local(workers)
    plan = planning.plan(job, cluster)
    allocations = Allocations()

    async def program(world: World) -> list[int]:
        with allocations.of(world.me):
            parts = assemble(watched(world, allocations), job, plan)
        gc.collect()
        held = []
        for t in range(steps):
            allocations.peak[world.me] = 0
            await parts.trainer.step(t)
            held.append(allocations.held[world.me])
        return held

    with allocations:
        held = Simulation(cluster, seed=0, threads=1).run(program, peers=plan.peers)
    return plan, held, allocations.peak


WHOLE = {
    "all-reduce": GPT,
    "gossip": (*SHALLOW, "batch.size=8", 'mixing={name="gossip", topology="one-peer-exponential"}'),
    "bfloat16": (*GPT, 'run.precision="bfloat16"'),
    "dropout": (*GPT, "model.args={layers=8, width=64, heads=4, dropout=0.1}"),
    "large micro-batches": (*GPT, "batch={size=64, micro=16}"),
    "convolutions": (*GPT, *WIDE, "batch.size=32"),
}
CASES = {
    "1f1b": (*SHALLOW, SHALLOW_LAYOUT % ""),
    "gpipe": (*GPT, LAYOUT % ', schedule="gpipe"'),
    "recomputed": (*SHALLOW, SHALLOW_LAYOUT % ", recompute=true"),
    "zero-bubble": (*SHALLOW, SHALLOW_LAYOUT % ', schedule="zero-bubble"'),
    "zero-bubble, recomputed": (*GPT, LAYOUT % ', schedule="zero-bubble", recompute=true'),
    "interleaved": (*GPT, TWICE),
    "unequal last micro-batch": (*GPT, LAYOUT % "", "batch={size=13, micro=2}"),
    "bfloat16": (*GPT, LAYOUT % "", 'run.precision="bfloat16"'),
    "dropout": (*GPT, LAYOUT % "", "model.args={layers=8, width=64, heads=4, dropout=0.1}"),
    "two routes": (*GPT, 'mixing={name="gossip", topology="ring"}', 'plan={name="op-fence", replicas=2}'),
    "momentum": (*GPT, LAYOUT % "", 'optimizer={name="sgd", momentum=0.9}'),
    "convolutions": (*GPT, *WIDE, STEM % ""),
    "convolutions, zero-bubble": (*GPT, *WIDE, STEM % ', schedule="zero-bubble"'),
    "a team of three": (
        *GPT,
        'plan={name="manual", devices=[["worker-0", "worker-1", "worker-2"], "worker-3"], cuts=["blocks.5"]}',
    ),
    "whole modules": (
        *SHALLOW,
        SPELLER.format(dropout=0.1),
        f'plan={{name="even", {SPELLER_LAYERS}}}',
    ),
}


def some_slow(cases: Iterable[str], *slow: str) -> list[object]:
    return [pytest.param(case, marks=pytest.mark.slow if case in slow else ()) for case in cases]


@pytest.mark.parametrize("case", some_slow(WHOLE, "all-reduce", "bfloat16", "dropout", "large micro-batches"))
def test_a_whole_model_uses_the_planned_memory(job_file: Path, case: str) -> None:
    plan, held, peak = measured(job_file, WHOLE[case], workers=2)
    for device in plan.peers:
        assert plan.costs.memory_bytes == pytest.approx(peak[device], rel=0.1, abs=40e3), device
        assert held[device][1:] == [held[device][1]] * (len(held[device]) - 1), device


def test_recomputation_reduces_the_memory_of_a_whole_model(job_file: Path) -> None:
    """Of eight layers one has anything saved at a time."""
    large = (*GPT, "batch={size=4, micro=4}")
    result = [measured(job_file, (*large, f"plan.recompute={variant}"), 2, workers=1) for variant in ("false", "true")]
    kept, recomputed = (max(peak.values()) for *_, peak in result)
    assert recomputed < 0.6 * kept
    assert result[1][0].costs.memory_bytes == pytest.approx(recomputed, rel=0.1)


def test_a_device_that_is_too_small_for_the_whole_model_is_named(job_file: Path) -> None:
    job = load(job_file, (*GPT, 'memory.name="resident"'))
    cluster = clusters.local(4)
    needed = planning.plan(job, cluster).costs.memory_bytes
    for size, fits in ((0.99, False), (1.01, True)):
        first, *others = cluster.devices
        small = replace(cluster, devices=(replace(first, memory_bytes=size * needed), *others))
        if fits:
            planning.plan(job, small)
            continue
        with pytest.raises(UserError, match=r"device 'worker-0' would hold .* and has .*op-fence"):
            planning.plan(job, small)


@pytest.mark.parametrize(
    "case",
    some_slow(CASES, *(set(CASES) - {"1f1b", "zero-bubble", "recomputed", "whole modules"})),
)
def test_stages_use_the_planned_memory(job_file: Path, case: str) -> None:
    """The most of a step within 10 %, or a few small tensors; and no step leaves more behind than the one before."""
    plan, held, peak = measured(job_file, CASES[case])
    assert plan.prediction is not None
    for device, predicted in plan.prediction.loads.items():
        assert predicted.memory_bytes == pytest.approx(peak[device], rel=0.1, abs=40e3), device
        assert held[device][1:] == [held[device][1]] * (len(held[device]) - 1), device
