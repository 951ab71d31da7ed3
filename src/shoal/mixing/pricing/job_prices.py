"""The methods of `shoal.mixing.pricing.prices` in jobs and plans: which a job may use, which it names, and what they
cost."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from shoal.cluster import Device
from shoal.core.plan import Plan, Segment
from shoal.core.state.layout import block_bytes
from shoal.job import Job
from shoal.mixing.deltas.group_rule import effective_members, follows_rule
from shoal.mixing.pricing.cut_costs import cut_steps
from shoal.mixing.pricing.group_links import Group
from shoal.mixing.pricing.prices import ADAPTIVE, CODING_PASSES, GRADIENTS, Deltas, Method, allowed_methods, method_of


@dataclass(frozen=True, slots=True)
class ParameterGroup:
    """The tensors that share a method.

    Args:
        method: None for an algorithm without a price, which counts as exact.
        share: their fraction of all trainable elements.
    """

    method: Method | None
    tensors: int
    share: float


def trains_all_weights(job: Job) -> bool:
    """Whether the members exchange the model's own weights, and not only the job's adapter or a shared script's."""
    return job.model.adapt.name == "none" and not job.model.args.get("is_adapter")


def round_byte_s(device: Device, plan: Plan, segment: Segment) -> float:
    """A worker's time for one of the bytes that streamed deltas touch. Lean state adds its transfers."""
    bus_bytes = 0.0 if segment.traffic is None else segment.traffic.round_bus_bytes
    touched_bytes = CODING_PASSES * sum(map(block_bytes, plan.blocks))
    return (
        1 / device.memory_bandwidth_bytes_per_s + bus_bytes / max(1, touched_bytes) / device.below_bandwidth_bytes_per_s
    )


def methods_for(job: Job, fixed: Mapping[str, Any], group: Group, *, elastic: bool = True) -> Iterator[Method]:
    """The `allowed_methods` for the job's optimizer and length. Chunks stay equal, so that the job names no device."""
    steps = job.run.steps if follows_rule(job.optimizer.name, is_private=job.data.private) else None
    for method in allowed_methods(fixed, group, can_stream=True, steps=steps, elastic=elastic):
        yield replace(method, owners={}) if isinstance(method, Deltas) else method


def written_method(job: Job) -> Method | None:
    """The method that the job runs with fixed membership; None if it has several, or one without a price."""
    if job.mixing.group:
        return None
    if job.mixing.name != ADAPTIVE:
        method = next((each for each in GRADIENTS if each.algorithm == job.mixing.name), None)
        return method and replace(method, codec=job.mixing.extra.get("codec", "none"))
    options = {**dict(job.options["mixing"]), **job.mixing.extra}  # a codec has the name that the job gives it
    keys = ("period", "momentum", "owners", "hops") if options["period"] else ("codec", "hops", "late")
    return method_of({key: options[key] for key in keys})


def parameter_groups(job: Job, plan: Plan) -> list[ParameterGroup]:
    """One for each of ``mixing.group``, and a last one for the other parameters."""
    if not job.mixing.group:
        return [ParameterGroup(written_method(job), sum(len(block.slices) for block in plan.blocks), 1.0)]
    slices = {block.name: block.slices for block in plan.blocks}
    sizes = [[piece.numel for name in sync.blocks for piece in slices[name]] for sync in plan.sync]
    total = sum(map(sum, sizes))
    return [
        ParameterGroup(written_method(part), len(numels), sum(numels) / total)
        for part, numels in zip(job.by_mixing, sizes, strict=True)
    ]


def method_steps(job: Job, method: Method, shares: Sequence[int]) -> float:
    """The steps that make the progress of one exact step, for replicas with these `shares` of the batch."""
    all_weights = trains_all_weights(job)
    return method.steps_per_exact_step(workers=effective_members(shares), steps=job.run.steps, all_weights=all_weights)


def steps_of(job: Job, plan: Plan) -> float:
    """The same for `plan`, with the codecs at its cuts. Each group pays in proportion to its elements."""
    shares = [route.share for route in plan.routes]
    groups = parameter_groups(job, plan)
    extra = sum(each.share * (method_steps(job, each.method, shares) - 1) for each in groups if each.method)
    return (1 + extra) * cut_steps(plan)


def margin_of(job: Job, plan: Plan) -> float:
    """The `Method.margin` of `plan`, weighted as in `steps_of`."""
    return 1 + sum(each.share * (each.method.margin - 1) for each in parameter_groups(job, plan) if each.method)
