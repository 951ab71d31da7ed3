"""The offloading traffic of segments, between a device and its host memory or disk, for worlds that model it."""

from __future__ import annotations

from collections.abc import Sequence

from shoal import memory
from shoal.cluster import Device
from shoal.core.plan import MemorySettings, Page, Plan, Segment
from shoal.devices.hardware import shares_host_memory
from shoal.errors import UserError
from shoal.job import Job
from shoal.memory import Below, Move, Part
from shoal.utils import registry
from shoal.utils.registry import Chosen

FORWARD, BACKWARD = 1, 2
"""Relative durations of a forward pass and of a backward pass without recomputation."""
LEAN = "lean"


def has_lean_state(segment: Segment | MemorySettings) -> bool:
    return registry.split(segment.memory)[0] == LEAN


def offloads_weights(segment: Segment | MemorySettings) -> bool:
    """Whether it has lean state with offloaded exact weights."""
    return has_lean_state(segment) and bool(registry.split(segment.memory)[1].get("offload_weights"))


def streams_weights(segment: Segment | MemorySettings) -> bool:
    return memory.make(segment.memory).updates_below


def offloads_in_passes(segment: Segment | MemorySettings) -> bool:
    """Whether its passes transfer weights or activations."""
    return segment.memory != "resident" and not has_lean_state(segment)


def below(device: Device) -> Below:
    """The speeds of the offload target of `device`, from the cluster file."""
    way = device.below_bandwidth_bytes_per_s
    return Below(load=way, store=way, update=device.update_bandwidth_bytes_per_s)


def offloading_devices(plan: Plan) -> frozenset[str]:
    """The devices whose buckets are offloaded."""
    chosen = {repr(s.memory): s.memory for route in plan.routes for s in route.segments}
    there = {name: memory.make(each).updates_below for name, each in chosen.items()}
    return frozenset(s.device for route in plan.routes for s in route.segments if there[repr(s.memory)])


def refusal(job: Job, chosen: Chosen, kind: str) -> UserError | None:
    """The error for a memory strategy that a device of this `kind` cannot use, if any. Planners check this too."""
    if shares_host_memory(kind) and registry.split(chosen)[0] != "resident":
        hint = 'write "resident", or train on the CPU, which offloads to disk'
        return job.error("memory.name", f"{kind} computes in main memory, so offloading to it frees nothing", hint=hint)
    if kind != "cpu" and job.run.collective == "engine" and memory.make(chosen).updates_below:
        problem = "the collective engine reduces on GPUs, but the parameter buckets are offloaded to host memory"
        return job.error("run.collective", problem, hint='write "ring", or memory.name = "offload"')
    return None


def parts_of(pages: Sequence[Page], samples: int, *, recompute: bool, state_bytes: float = 0.0) -> list[Part]:
    """Pages as the `Part`s of a memory strategy, for one micro-batch. Their durations are fractions of a pass.

    Args:
        recompute: whether their segment uses activation checkpointing.
        state_bytes: the total for all pages, divided in proportion to their parameters.
    """
    total = sum(page.nbytes for page in pages) or 1.0
    return [
        Part(
            parameters=page.nbytes,
            gradients=page.gradient_bytes,
            state=state_bytes * page.nbytes / total,
            saved=samples * page.saved_bytes,
            forward_s=page.share,
            backward_s=page.share,
            unit=page.unit if recompute else None,
        )
        for page in pages
    ]


class Passes:
    """The offloading transfers of a device's passes; ask for them in execution order.

    Args:
        segments: one device's segments, which all use the same memory strategy.
        micro: samples in a full micro-batch.
    """

    def __init__(self, segments: Sequence[Segment], micro: int) -> None:
        self._micro, self._step = micro, -1
        self._of, self._streams, parts = dict[str, range](), None, list[Part]()
        for segment in segments:
            self._of[segment.name] = range(len(parts), len(parts) + len(segment.pages))
            parts += parts_of(segment.pages, micro, recompute=segment.recompute)
        if parts:
            self._streams = memory.make(segments[0].memory).streams(parts)

    def moves(self, segment: Segment, kind: str, samples: float, t: int) -> Sequence[Move]:
        """The transfers that overlap one action of step `t`. `kind` is F, B, I, W, or FB (F and B together)."""
        if self._streams is None or kind == "W" or not self._of[segment.name]:
            return ()
        if t != self._step:
            self._step = t
            self._streams.begin()
        size = samples / self._micro
        if kind == "FB":
            return self._streams.both(FORWARD / (FORWARD + BACKWARD + segment.recompute * FORWARD), size)
        passing = self._streams.forward if kind == "F" else self._streams.backward
        return passing(size, self._of[segment.name])
