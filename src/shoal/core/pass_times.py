"""Applies a device's `PassCost` to the segments of a plan.

The fixed costs belong to a forward and backward pass of the whole model. An action bears them in proportion to its
FLOPs, so stages share them, and recomputation adds to them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from shoal.cluster import Device
from shoal.core import world
from shoal.core.plan import Plan, Segment
from shoal.core.streaming import Passes, below, offloading_devices
from shoal.memory import Bus


def computation_s(device: Device, work: world.Work) -> float:
    """The time of a computation that waits for no transfer."""
    cost = device.pass_cost(work.flops, work.touched_bytes, work.passes, work.nf4_weights)
    if work.serial_bytes and device.product_flops:
        cost = replace(cost, sample_s=device.serial_s(work.flops, work.serial_bytes))
    return cost.seconds(1)


def work_of(plan: Plan, segment: Segment, kinds: str, samples: float, label: str = "") -> world.Work:
    """The actions `kinds` (F, B, I or W) of `segment` on one micro-batch, as one computation."""
    work = plan.work(segment)
    costs = [work.cost(kind, samples, segment.recompute) for kind in kinds]
    model_flops = plan.costs.forward_flops + plan.costs.backward_flops
    traffic = segment.traffic if kinds == "FB" and samples else None
    return world.Work(
        label,
        flops=sum(flops for flops, _ in costs),
        touched_bytes=sum(touched for _, touched in costs),
        passes=sum(work.passes(kind, model_flops, segment.recompute) for kind in kinds) if samples else 0.0,
        nf4_weights=plan.costs.nf4_weights,
        serial_bytes=0.0 if traffic is None else traffic.pass_bytes + samples * traffic.sample_bytes,
    )


def micro_batch_seconds(
    device: Device, plan: Plan, segment: Segment, sizes: Sequence[float], micro: int, *, fill: float = 1.0
) -> list[float]:
    """The time of each micro-batch in a step of an uncut model, including the waits for offloaded tensors.

    Args:
        sizes: the samples of each.
        micro: the samples for which the segment's offloading was planned.
        fill: the length of an average sample, as a share of the planned length.
    """
    passes = Passes([segment], micro)
    bus = Bus(below(device))
    now = 0.0
    times: list[float] = []
    for size in sizes:
        seconds = computation_s(device, work_of(plan, segment, "FB", size))
        if moves := passes.moves(segment, "FB", fill * size, 0):
            end, _ = bus.carry(moves, now, seconds)
            seconds = end - now
            now = end
        times.append(seconds)
    return times


def update_s(device: Device, plan: Plan, segment: Segment) -> float:
    """The time of the optimizer's step for an uncut model. Its bytes count if they are slow, or if the passes' do."""
    flops = sum(block.update_flops for block in plan.blocks)
    elements = sum(piece.numel for block in plan.blocks for piece in block.slices)
    nbytes = elements * plan.costs.update_bytes_per_element
    if device.name in offloading_devices(plan):
        return flops / device.flops + nbytes / device.update_bandwidth_bytes_per_s
    if segment.traffic is None:
        return flops / device.flops
    return max(device.serial_s(flops, nbytes), segment.traffic.bus_bytes / device.below_bandwidth_bytes_per_s)


def micro_batch_sizes(samples: int, micro: int) -> list[int]:
    """Full micro-batches, and then the rest."""
    return [min(micro, samples - done) for done in range(0, samples, micro)]
