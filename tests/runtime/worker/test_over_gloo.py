"""Pipelines and tensor parallelism over Gloo, in real processes and under NCCL's rules."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch

from runtime.worker.exact import LEAST, whole
from runtime.worker.pipelines import BASE, Steps, single_process, virtual
from shoal import cluster as clusters
from shoal.cluster import Cluster
from shoal.job import load
from shoal.planners import planning
from shoal.worlds.fast_links import Site
from worlds.processes import Crowd
from worlds.strict import Strictly, check_across

pytestmark = pytest.mark.system

SIX_HEADS = "model.args={layers=1, width=24, heads=6}"
PATIENT = {"peer_deadline": 80.0, "wait_deadline": 80.0}
"""`Steps` captures the model on the event loop, which sends no heartbeats meanwhile."""


@dataclass(frozen=True, slots=True)
class Planned(Steps):
    """Planned once, for workers on one host."""

    def cluster(self) -> Cluster:
        return clusters.local(self.workers)


@dataclass(frozen=True)
class Counting:
    steps: Steps

    async def __call__(self, world: Any) -> Any:
        return await self.steps(world), world.sent_bytes


def over_gloo(crowd: Crowd, steps: Steps, **settings: Any) -> tuple[dict[str, dict[str, torch.Tensor]], Counter[str]]:
    """Each worker's parameters, and the bytes of each kind of operation, which must be all that the workers sent."""
    plan = steps.plan()
    seed = steps.loaded().run.seed
    endings = crowd.run(Strictly(Counting(steps)), plan.peers, site=Site(gloo=True), seed=seed, **PATIENT, **settings)
    for ending in endings.values():
        assert ending.error is None, ending.trace
    records = {peer: ending.value[1] for peer, ending in endings.items()}
    nbytes = check_across(records)
    messages = sum(one.nbytes for peer, issued in records.items() for one in issued if one.operation == "send") // 2
    others = [one for issued in records.values() for one in issued if one.operation != "send"]
    copies = sum((1 + (one.operation == "all-reduce")) * one.nbytes * (1 - 1 / len(one.group)) for one in others)
    assert messages + copies == pytest.approx(sum(ending.value[0][1] for ending in endings.values()), rel=0.01)
    return {peer: ending.value[0][0] for peer, ending in endings.items()}, nbytes


@pytest.mark.parametrize(
    ("plan", "workers", "collective", "operations", "bitwise"),
    [
        ('name="even"', 3, "auto", {"send"}, True),
        ('name="megatron", tensor=2, pipeline=1', 2, "auto", {"send"}, True),
        ('name="megatron", tensor=2, pipeline=1', 4, "auto", {"send", "all-reduce"}, True),
        ('name="megatron", tensor=3, pipeline=1', 3, "auto", {"send", "broadcast", "reduce"}, False),
        pytest.param(
            'name="megatron", tensor=3, pipeline=1', 3, "ring", {"send", "broadcast"}, True, marks=pytest.mark.slow
        ),
    ],
    ids=["pipeline", "two-way", "two-way-replicated", "three-way", "three-way-ring"],
)
def test_a_job_trains_as_one_process(
    crowd: Crowd, job_file: Path, plan: str, workers: int, collective: str, operations: set[str], bitwise: bool
) -> None:
    """And as its simulation to the bit, unless an engine adds more than two tensors."""
    overrides = (*BASE, SIX_HEADS, f"plan={{{plan}}}")
    built = planning.plan(load(job_file, overrides), clusters.local(workers))
    steps = Planned(job_file, overrides, workers, made=built)
    result, nbytes = over_gloo(crowd, steps, collective=collective)
    assert nbytes.keys() == operations

    shares = {n: route.share for n, route in enumerate(steps.plan().routes)}
    expected = single_process(steps.loaded(), steps.steps, micro=shares)
    trained = whole({name: value for own in result.values() for name, value in own.items()})
    torch.testing.assert_close(trained, expected, rtol=0.0, atol=LEAST)
    torch.testing.assert_close(result, virtual(steps), rtol=0.0, atol=0.0 if bitwise else LEAST)
