"""Refines a pretrained model's plan with block times measured on this machine.

Only the prediction changes; the plan stays the one that a run would use.
"""

from __future__ import annotations

import math
from contextlib import suppress
from dataclasses import replace
from statistics import NormalDist

from shoal.analysis.probe import updates
from shoal.analysis.probe.blocks import Conditions, Timed, time_modules
from shoal.analysis.probe.host_facts import find_device, host_name
from shoal.cluster import Cluster, Device
from shoal.core.graph.opgraph import Passes
from shoal.core.plan import Costs, Plan, Prediction, Segment
from shoal.errors import UserError
from shoal.job import Job
from shoal.planners.costs.durations import measured_on
from shoal.planners.sync import traits_of
from shoal.preparation.resources import has_tight_heap
from shoal.preparation.slots import on_this_machine, with_threads
from shoal.utils import cgroups

SHORTEST_S, LONGEST_S = 0.02, 60.0
"""A plan is timed if one micro-batch through the whole model is expected to take between these. Below, the measurement
is not worth the wait; above, even two blocks take too long."""


def devices_to_time(job: Job, cluster: Cluster, plan: Plan) -> list[Device]:
    """The plan's devices of one kind on this machine, if its prediction should be checked by a measurement."""
    segments = [segment for route in plan.routes for segment in route.segments]
    by_modules = plan.experts is None and all(segment.span is not None or not segment.ops for segment in segments)
    if job.model.pretrained is None or job.plan.profile is not None or not by_modules:
        return []
    here = [device for device in map(cluster.device, plan.peers) if measured_on(cluster, device, host_name())]
    flops = job.batch.micro * (plan.costs.forward_flops + plan.costs.backward_flops)
    if not here or not SHORTEST_S < flops / here[0].flops < LONGEST_S:
        return []
    return [device for device in here if device.kind == here[0].kind]


def retimed(job: Job, plan: Plan, devices: list[Device]) -> Plan | None:
    """`plan` with measured work on `devices`, its prediction not yet updated; None if they cannot be timed."""
    with suppress(UserError):
        conditions = _conditions(plan, devices)
        timed = time_modules(_as_run(job, devices), find_device(devices[0].kind, 0), conditions=conditions)
        slowest = _slowest_replica(job, plan, timed.variation)
        flops_per_s = {device.name: device.flops * slowest for device in devices}

        def measured(segment: Segment) -> Segment:
            if segment.device not in flops_per_s:
                return segment
            return _with_times(plan, segment, timed, flops_per_s[segment.device])

        routes = tuple(replace(route, segments=tuple(map(measured, route.segments))) for route in plan.routes)
        return replace(plan, routes=routes, costs=_with_update_time(job, plan, devices))
    return None


def without_overlap(job: Job, prediction: Prediction, devices: list[Device]) -> Prediction:
    """`prediction` for a run that is wholly on `devices`. If those take all cores of this machine, sums, updates and
    loopback transfers interrupt the passes instead of overlapping them."""
    cores = len(devices) * (_as_run(job, devices).run.threads or 1)
    is_local = {device.name for device in devices} == {*prediction.loads}
    if devices[0].kind != "cpu" or not is_local or cores < len(cgroups.processors()):
        return prediction
    return replace(prediction, step_s=prediction.step_s + max(prediction.hidden_s.values(), default=0.0))


def _slowest_replica(job: Job, plan: Plan, variation: float) -> float:
    """How many times longer than an average replica the slowest one computes, if every step waits for it.

    The expected maximum of normal variables is approximated by Blom's formula.
    """
    traits = traits_of(job)
    if traits.asynchronous or not traits.replicas_equal:
        return 1.0
    replicas = len(plan.routes)
    micro_batches = math.ceil(max(plan.shares.values()) / job.batch.micro)
    deviations = NormalDist().inv_cdf((replicas - 0.375) / (replicas + 0.25))
    return 1.0 + deviations * variation / math.sqrt(micro_batches)


def _conditions(plan: Plan, devices: list[Device]) -> Conditions:
    segments = [segment for device in devices for segment in plan.segments_of(device.name)]
    checkpointing = all(each.recompute and (each.span is None or each.span.by_block) for each in segments)
    if devices[0].kind != "cpu":
        return Conditions(checkpointing=checkpointing)
    trimming = has_tight_heap(plan, devices[0].name)
    return Conditions(neighbours=len(devices) - 1, checkpointing=checkpointing, trimming=trimming)


def _with_update_time(job: Job, plan: Plan, devices: list[Device]) -> Costs:
    """The plan's costs, with an update's memory traffic scaled to its measured time if that holds for all devices."""
    elements = sum(piece.numel for block in plan.blocks for piece in block.slices)
    if elements < updates.ELEMENTS or len(devices) < len(plan.peers):
        return plan.costs
    element_s = updates.time_update(_as_run(job, devices), find_device(devices[0].kind, 0))
    return replace(plan.costs, update_bytes_per_element=element_s * devices[0].memory_bandwidth_bytes_per_s)


def _as_run(job: Job, devices: list[Device]) -> Job:
    return with_threads(job, on_this_machine(len(devices)))


def _with_times(plan: Plan, segment: Segment, timed: Timed, flops_per_s: float) -> Segment:
    span, work = segment.span, plan.work(segment)
    paths = [*timed.layers] if span is None else span.own
    took = timed.of(paths)
    passes = Passes(
        forward_flops=took.forward_s * flops_per_s,
        backward_flops=took.backward_s * flops_per_s,
        weight_flops=took.backward_s * flops_per_s * work.weight_flops / (work.backward_flops or 1.0),
    )
    again = timed.of(timed.blocks.intersection(paths)) if span is None or span.by_block else took
    return replace(segment, work=replace(work, timed=passes, recomputed=again.forward_s / (took.forward_s or 1.0)))
