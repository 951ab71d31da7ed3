"""What a device that lacks memory has below it: of the choices that fit, the one with which it is done first.

The seam ``memory`` says what each choice takes on the device and below it, and what passes move. Room that is left is
given to what would move otherwise.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from shoal import memory
from shoal.cluster import Device
from shoal.core.streaming import below
from shoal.memory import Part
from shoal.utils import registry
from shoal.utils.registry import Chosen

AUTO = "auto"
"""`Problem.memory`: what is cheapest, device by device."""

FILLED = 0.9
"""Up to this share of a device's memory what is left is given away; the rest is a safety margin."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Stay:
    """Where the tensors of a device's stages are.

    Args:
        memory, recompute: as of `shoal.core.plan.Segment`.
        held, beneath: bytes on the device, and below it.
        forward, backward: seconds of a micro-batch, of each of its stages.
        first_s: what a step's first micro-batch takes longer.
        update_s: what an update takes longer than on the device.
        blocks_below: nothing that arrives for blocks is on the device either.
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
class Hold:
    """A device's stages with everything on it.

    Args:
        parts: of each stage, for a micro-batch; their seconds are those of the stage's passes.
        held: bytes at most.
        arriving: of these, what arrives for its blocks.
        flying: micro-batches that wait for their backward pass, at most.
        updated: bytes that an update reads and writes.
        pinned: of `held`, bytes that are not in `parts` and cannot be offloaded.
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
    holds: Sequence[Hold],
    count: float,
    chosen: Chosen = AUTO,
    refuses: Callable[[Chosen, str], bool] = lambda chosen, kind: False,
) -> Stay:
    """The best choice for `device`; if none fits, the one that lacks least.

    Args:
        room: bytes that there are on the device.
        holds: the same stages, with activations kept and, if that is possible, made a second time.
        count: micro-batches of a step.
        chosen: what a person has chosen, if not `AUTO`.
        refuses: as of `Problem`; of what a person has chosen nobody is asked here.
    """
    found = []
    for hold in holds:
        possible = (each for each in _choices(device, room, hold) if not refuses(each, device.kind))
        for each in possible if chosen == AUTO else [chosen]:
            stay = _stay(device, hold, each)
            if stay.memory == "resident" and not stay.recompute and stay.held <= room:
                return stay  # nothing is faster
            found.append(stay)

    def rank(stay: Stay) -> tuple[float, float, float]:
        seconds = count * (sum(stay.forward) + sum(stay.backward)) + stay.first_s + stay.update_s
        return max(0.0, stay.held - room), max(0.0, stay.beneath - device.below_bytes), seconds

    return min(found, key=rank)


def _choices(device: Device, room: float, hold: Hold) -> Iterator[Chosen]:
    """Each strategy with the least on the device, and with as much more as there is room for."""
    known = registry.names("memory")
    yield "resident"
    for least, grows in (
        ({"name": "offload"}, ("room",)),
        ({"name": "window"}, ("room",)),
        ({"name": "window", "activations": 0}, ("room", "activations")),
    ):
        if least["name"] not in known:
            continue
        spare = FILLED * room - _stay(device, hold, least).held
        if spare <= 0.0:
            yield least
            continue
        for key in grows:
            yield least | {key: int(_with(spare, least, key, hold))}


def _with(spare: float, least: Mapping[str, Any], key: str, hold: Hold) -> float:
    """What there is for parameters, or for activations, if they get all that is left."""
    if least["name"] == "offload" or key == "activations":
        return spare
    sizes = [part.parameters for stage in hold.parts for part in stage]
    return min(2.0 * max(sizes) + spare, sum(sizes))


def _stay(device: Device, hold: Hold, chosen: Chosen) -> Stay:
    parts, there = [part for stage in hold.parts for part in stage], below(device)
    made = memory.make(chosen)
    least, all_ = (memory.cost(each, parts, flying=hold.flying) for each in (chosen, "resident"))
    times = memory.times(made.streams(parts), hold.parts, there)
    slower = 1.0 / there.update - 1.0 / device.memory_bandwidth_bytes_per_s
    # `parts` count the activations of all stages at once, which may be more than the schedule ever holds
    saving = min(all_.device_bytes, hold.held - hold.arriving - hold.pinned) - least.device_bytes
    return Stay(
        memory=chosen,
        recompute=hold.recompute,
        held=hold.held - made.updates_below * hold.arriving - (0.0 if least == all_ else saving),
        beneath=least.below_bytes,
        forward=times.forward,
        backward=times.backward,
        first_s=times.first_s,
        update_s=made.updates_below * hold.updated * slower,
        blocks_below=made.updates_below,
    )
