"""Plans of a pooled run: tensor-parallel groups stay on one machine, and stages compute at the same time."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from runtime.worker.networks import bigram
from runtime.worker.pipelines import BASE
from shoal.core.world import Link
from shoal.elastic.stages.machines import PoolMachine, assumed, cluster_of
from shoal.elastic.stages.placement import Chooser, Placement
from shoal.elastic.stages.pool_plans import planned
from shoal.elastic.stages.stage_speeds import with_agreed_speeds
from shoal.job import load

pytestmark = pytest.mark.system


def machines(*hosts: tuple[str, ...]) -> dict[str, PoolMachine]:
    def links(me: str, own: tuple[str, ...]) -> dict[str, Link]:
        others = (peer for host in hosts for peer in host if peer != me)
        return {peer: Link(1e-4, 1e9) if peer in own else Link(0.02, 1e7) for peer in others}

    return {me: PoolMachine.of(assumed(own), me, links(me, own)) for own in hosts for me in own}


@pytest.mark.parametrize(("sequence", "micro"), [(256, 1), (64, 4), (16, 8)])
def test_micro_batches_shrink_until_stages_overlap_but_keep_enough_tokens(
    job_file: Path, sequence: int, micro: int
) -> None:
    settings = (bigram(layers=2), "batch={size=8, micro=8}", f"data.sequence={sequence}", 'plan={name="even"}')
    cluster = cluster_of(machines(("a",), ("b",)))
    cluster = replace(cluster, devices=tuple(replace(device, flops=1e8) for device in cluster.devices))
    assert planned(load(job_file, (*BASE, *settings)), cluster).micro == micro


def test_a_lost_group_moves_to_one_machine(job_file: Path) -> None:
    job = load(job_file, (*BASE, 'plan={name="megatron", tensor=2, pipeline=1}'))
    first = cluster_of(machines(("a-0", "a-1")))
    survivors = machines(("b-0",), ("c-0", "c-1"))
    current = Placement(planned(job, first), first)
    choice = Chooser(job).choose(survivors, current, steps=1, move_s=0.0, missing=lambda peer, _: 1e9 * (peer != "b-0"))
    assert choice.plan is not None and choice.plan.peers == ("c-0", "c-1")


def with_device(machine: PoolMachine, **values: float) -> PoolMachine:
    return replace(machine, device=replace(machine.device, **values))


def test_similar_estimates_count_as_equal_machines_but_stated_speeds_are_kept() -> None:
    speeds = {"a": 1.0e9, "b": 1.25e9, "c": 2e9}
    members = {name: with_device(one, flops=speeds[name]) for name, one in machines(("a",), ("b",), ("c",)).items()}
    for estimated, expected in ((True, [1e9, 1e9, 2e9]), (False, [1e9, 1.25e9, 2e9])):
        agreed = with_agreed_speeds(members, {"gone": 5e9}, estimated=estimated)
        assert [machine.device.flops for machine in agreed.values()] == expected


def test_members_of_unequal_speed_train_although_the_faster_cannot_hold_a_larger_share(job_file: Path) -> None:
    job = load(
        job_file, (*BASE, 'plan={name="equal-compute", recompute=true}', "batch.micro=1", 'memory.name="resident"')
    )
    members = {name: with_device(machine, flops=1e7) for name, machine in machines(("a",), ("b",)).items()}
    prediction = planned(job, cluster_of(members)).prediction
    memory_bytes = max(stage.memory_bytes for stage in prediction.loads.values())
    members["a"] = with_device(members["a"], flops=1e8, memory_bytes=memory_bytes)
    members["b"] = with_device(members["b"], memory_bytes=memory_bytes)
    choice = Chooser(job).choose(members, None, steps=1, move_s=0.0, missing=lambda peer, _: 0.0)
    assert choice.plan is not None, choice.why
    assert choice.plan.peers == ("a", "b")
    assert all(stage.memory_bytes <= memory_bytes for stage in choice.plan.prediction.loads.values())


def test_a_member_that_returns_with_less_memory_gets_a_plan_that_fits(job_file: Path) -> None:
    job = load(job_file, (*BASE, 'plan={name="even"}'))
    members = machines(("a",), ("b",))
    first = planned(job, cluster_of(members))
    current = Placement(first, cluster_of(members))
    members["a"] = with_device(members["a"], memory_bytes=0.95 * first.planned_bytes("a"))
    choice = Chooser(job).choose(members, current, steps=1, move_s=0.0, missing=lambda *_: 0.0)
    assert choice.plan is not None and choice.plan.planned_bytes("a") <= members["a"].device.memory_bytes
