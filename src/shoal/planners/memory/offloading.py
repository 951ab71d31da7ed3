"""Choose the fastest offloading strategy that fits a device.

`shoal.memory` gives each strategy's memory use and transfers. Spare device memory goes to tensors that would otherwise
be moved.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from shoal import memory
from shoal.cluster import Device
from shoal.core.streaming import below
from shoal.memory import Part
from shoal.utils import registry
from shoal.utils.registry import Chosen

AUTO = "auto"
"""The value of `Problem.memory` that chooses a strategy for each device."""

FILLED = 0.9
"""Spare memory is used up to this fraction of a device; the rest is a safety margin."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OffloadChoice:
    """A device's offloading choice and its cost.

    Args:
        memory, recompute: as in `shoal.core.plan.Segment`.
        held, beneath: bytes on the device, and bytes offloaded.
        forward, backward: seconds per micro-batch for each of its stages.
        first_s: extra time of a step's first micro-batch.
        update_s: extra time of the optimizer update.
        blocks_below: receive buffers for buckets are offloaded too.
    """

    memory: Chosen
    recompute: bool
    held: float
    beneath: float = 0.0
    forward: tuple[float, ...]
    backward: tuple[float, ...]
    first_s: float = 0.0
    update_s: float = 0.0
    blocks_below: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class DeviceDemand:
    """The requirements of a device's stages without offloading.

    Args:
        parts: the parts of each stage, with their times for one micro-batch.
        held: peak bytes.
        arriving: the part of `held` that is receive buffers for buckets.
        flying: the maximum number of micro-batches in flight.
        updated: bytes that an optimizer update reads and writes.
        pinned: the part of `held` that is not in `parts` and cannot be offloaded.
    """

    parts: tuple[tuple[Part, ...], ...]
    held: float
    arriving: float
    flying: int
    updated: float
    recompute: bool = False
    pinned: float = 0.0


def cheapest(
    device: Device,
    room: float,
    holds: Sequence[DeviceDemand],
    count: float,
    chosen: Chosen = AUTO,
    refuses: Callable[[Chosen, str], bool] = lambda chosen, kind: False,
) -> OffloadChoice:
    """The fastest choice that fits `device`, or else the one with the smallest shortage.

    Args:
        room: bytes available on the device.
        holds: the stages without activation checkpointing and, if allowed, with it.
        count: micro-batches per step.
        chosen: the user's strategy, or `AUTO`.
        refuses: as in `Problem`; not applied to the user's strategy.
    """
    found = []
    for hold in holds:
        possible = (each for each in _choices(room, hold) if not refuses(each, device.kind))
        for each in possible if chosen == AUTO else [chosen]:
            stay = _stay(device, hold, each)
            if stay.memory == "resident" and not stay.recompute and stay.held <= room:
                return stay  # nothing is faster
            found.append(stay)

    def rank(stay: OffloadChoice) -> tuple[float, float, float]:
        seconds = count * (sum(stay.forward) + sum(stay.backward)) + stay.first_s + stay.update_s
        return max(0.0, stay.held - room), max(0.0, stay.beneath - device.below_bytes), seconds

    return min(found, key=rank)


def _choices(room: float, hold: DeviceDemand) -> Iterator[Chosen]:
    """Each strategy, configured to use the device's spare memory if there is any."""
    yield "resident"
    for least, grows in (
        ({"name": "offload"}, ("room",)),
        ({"name": "window"}, ("room",)),
        ({"name": "window", "activations": 0}, ("room", "activations")),
    ):
        spare = FILLED * room - _footprint(hold, least)[0]
        if spare <= 0.0:
            yield least
            continue
        for key in grows:
            yield least | {key: int(_with(spare, least, key, hold))}


def _with(spare: float, least: Mapping[str, Any], key: str, hold: DeviceDemand) -> float:
    """The budget for parameters or activations (`key`) if they get all spare memory."""
    if least["name"] == "offload" or key == "activations":
        return spare
    sizes = [part.parameters for stage in hold.parts for part in stage]
    return min(2.0 * max(sizes) + spare, sum(sizes))


def _footprint(hold: DeviceDemand, chosen: Chosen) -> tuple[float, float]:
    """The bytes on the device, and those offloaded."""
    parts = [part for stage in hold.parts for part in stage]
    least, all_ = (memory.cost(each, parts, flying=hold.flying) for each in (chosen, "resident"))
    # `parts` count the activations of all stages at once, which may be more than the schedule ever holds
    saving = min(all_.device_bytes, hold.held - hold.arriving - hold.pinned) - least.device_bytes
    held = hold.held - memory.make(chosen).updates_below * hold.arriving - (0.0 if least == all_ else saving)
    return held, least.below_bytes


def _stay(device: Device, hold: DeviceDemand, chosen: Chosen) -> OffloadChoice:
    parts, there = [part for stage in hold.parts for part in stage], below(device)
    made = memory.make(chosen)
    held, beneath = _footprint(hold, chosen)
    times = memory.times(made.streams(parts), hold.parts, there)
    slower = 1.0 / there.update - 1.0 / device.memory_bandwidth_bytes_per_s
    return OffloadChoice(
        memory=chosen if device.kind == "cpu" else _with_reserve(chosen, parts, hold.flying),
        recompute=hold.recompute,
        held=held,
        beneath=beneath,
        forward=times.forward,
        backward=times.backward,
        first_s=times.first_s,
        update_s=made.updates_below * hold.updated * slower,
        blocks_below=made.updates_below,
    )


def _with_reserve(chosen: Chosen, parts: Sequence[Part], flying: int) -> Chosen:
    """`chosen` with room for the activations that it offloads, so that main memory is taken and pinned only once."""
    if getattr(registry.options("memory", chosen), "reserve", None) != 0:
        return chosen
    nbytes = memory.cost(chosen, [replace(part, state=0.0) for part in parts], flying=flying).below_bytes
    name, options = registry.split(chosen)
    return {"name": name, **options, "reserve": int(nbytes)} if nbytes else chosen
