"""Applies a device's `PassCost` to the segments of a plan.

The fixed costs belong to a forward and backward pass of the whole model. An action bears them in proportion to its
FLOPs, so stages share them, and recomputation adds to them.
"""

from __future__ import annotations

from collections.abc import Sequence

from shoal.cluster import Device
from shoal.core import world
from shoal.core.plan import Plan, Segment
from shoal.core.streaming import Passes, below
from shoal.memory import Bus


def computation_s(device: Device, work: world.Work) -> float:
    """The time of a computation that waits for no transfer."""
    return device.pass_cost(work.flops, work.touched_bytes, work.passes, work.nf4_weights).seconds(1)


def work_of(plan: Plan, segment: Segment, kinds: str, samples: float, label: str = "") -> world.Work:
    """The actions `kinds` (F, B, I or W) of `segment` on one micro-batch, as one computation."""
    work = plan.work(segment)
    costs = [work.cost(kind, samples, segment.recompute) for kind in kinds]
    model_flops = plan.costs.forward_flops + plan.costs.backward_flops
    return world.Work(
        label,
        flops=sum(flops for flops, _ in costs),
        touched_bytes=sum(touched for _, touched in costs),
        passes=sum(work.passes(kind, model_flops, segment.recompute) for kind in kinds) if samples else 0.0,
        nf4_weights=plan.costs.nf4_weights,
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


def micro_batch_sizes(samples: int, micro: int) -> list[int]:
    """Full micro-batches, and then the rest."""
    return [min(micro, samples - done) for done in range(0, samples, micro)]
