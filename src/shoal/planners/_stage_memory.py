"""How many bytes a stage holds at most: its state, the micro-batches in flight, and what comes and goes.

A micro-batch in flight keeps what autograd saved, from its forward pass (F) until its backward pass. A split backward
pass (I, W) lets that go at I, and keeps until W what weights' gradients are made of. With recomputing a micro-batch in
flight keeps what the stage was handed, and only the one that is on its way back has anything saved. A stage
that checkpoints block by block keeps each block's input, and has one block's activations at a time.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, reduce
from typing import Generic, TypeVar

import numpy as np

from shoal.schedule import Action, Stages
from shoal.schedule._stages import After, waits
from shoal.utils import registry

Bytes = TypeVar("Bytes", float, np.ndarray)


@dataclass(frozen=True, slots=True)
class Kept(Generic[Bytes]):
    """What a stage holds, in bytes; of one stage, or of every run of layers at once.

    Args:
        state: whatever the samples: parameters, gradients, optimizer, buffers.
        largest: of the gradient that is about to be added to a parameter's.
        fixed: saved by every micro-batch, whatever its samples.
        saved, deferred, peak: per sample; the latter while it is computed, forward or back. See
        `shoal.core.graph.Layer`.
        loading: more than its state while its weights are loaded.
        by_block: what it holds instead with recomputing, if it checkpoints each block rather than itself as a whole.
    """

    state: Bytes
    largest: Bytes
    saved: Bytes
    fixed: Bytes
    deferred: Bytes
    peak: Bytes
    loading: float = 0.0
    by_block: Kept[Bytes] | None = None


ALL_AT_A_TIME = ("gpipe", "ministages")
"""Schedules in which a stage is done with all forward passes before its first backward pass."""


def in_flight(schedule: str, place: int, after: After, count: int) -> int:
    """Micro-batches, of `count`, whose forward pass stage `place` has done and whose backward pass it has not: at most,
    if no device has two stages."""
    return count if schedule in ALL_AT_A_TIME else min(count, waits(after).behind[place] + 1)


@dataclass(frozen=True, slots=True)
class Occupancy:
    """How many micro-batches a stage keeps, as (before their backward pass, between I and W): `computing` beside the
    one that it computes, `resting` while it computes none. Only what no other pair exceeds."""

    computing: tuple[tuple[int, int], ...]
    resting: tuple[tuple[int, int], ...]


def occupancy(schedule: str, place: int, after: After, count: int, *, team: bool = False) -> Occupancy:
    """Of stage `place`, if no device has two stages. Several devices that compute one together (`team`) have another
    micro-batch to work on while parts travel."""
    if team:
        alone = occupancy(schedule, place, after, count)
        more = (tuple((min(n + 1, count), late) for n, late in pairs) for pairs in (alone.computing, alone.resting))
        return Occupancy(*more)
    if schedule in (*ALL_AT_A_TIME, "1f1b"):
        flying = in_flight(schedule, place, after, count)
        return Occupancy(((flying - 1, 0),), ((flying, 0),))
    count = min(count, 3 * len(after))  # from then on the order repeats itself
    return _occupancies(schedule, waits(after).after, count)[place]


@cache
def _occupancies(schedule: str, after: After, count: int) -> tuple[Occupancy, ...]:
    """Counted from the schedule's own order."""
    devices = Stages((str(place) for place in range(len(after))), after)
    orders = registry.strategy("schedule", schedule)(devices, count)
    return tuple(_count(orders[device]) for device in devices)


def _count(actions: Sequence[Action]) -> Occupancy:
    computing, resting = set(), set()
    before = late = 0
    for action in actions:
        if action.kind == "F":
            computing.add((before, late))
            before += 1
        else:
            if action.kind != "W":
                before -= 1
                computing.add((before, late))
            late += {"B": 0, "I": 1, "W": -1}[action.kind]
        resting.add((before, late))
    return Occupancy(_outermost(computing), _outermost(resting))


def _outermost(pairs: Collection[tuple[int, int]]) -> tuple[tuple[int, int], ...]:
    return tuple(sorted((a, b) for a, b in pairs if not any(c >= a and d >= b for c, d in pairs if (c, d) != (a, b))))


def most(
    kept: Kept[Bytes], inputs: Bytes, borders: Bytes, stages: Occupancy, *, recompute: bool, micro: int, share: int
) -> Bytes:
    """The most that a stage holds at a time.

    Args:
        inputs, borders: of a micro-batch. See `shoal.planners._traffic.Traffic`.
        micro, share: samples of a micro-batch, and of the step.
    """
    if recompute and kept.by_block is not None:
        kept, recompute = kept.by_block, False
    left = share - micro  # samples that the other micro-batches can have
    always = kept.state + kept.largest + inputs  # one waits for its turn
    during = micro * kept.peak + kept.fixed + borders

    def keeping(before: int, late: int, samples: int) -> Bytes:
        first = before * inputs if recompute else min(before * micro, samples) * kept.saved
        rest = 0.0 if recompute else before * (kept.fixed + borders)
        return first + rest + late * micro * kept.deferred

    found = [during + keeping(*pair, left) for pair in stages.computing]
    found += [keeping(*pair, share) for pair in stages.resting]
    return reduce(np.maximum, [always + reduce(np.maximum, found), kept.state + kept.loading])


def most_by_order(
    actions: Sequence[Action],
    kept: Mapping[int, Kept[float]],
    inputs: Sequence[float],
    borders: Sequence[float],
    *,
    recompute: bool,
    micro: int,
) -> float:
    """The most that a device holds which does `actions` in this order, at any of its stages.

    Args:
        kept, inputs, borders: of each stage.
    """
    if recompute and all(k.by_block is not None for k in kept.values()):
        kept, recompute = {s: k.by_block or k for s, k in kept.items()}, False
    whole = {s: micro * k.saved + k.fixed + borders[s] for s, k in kept.items()}
    before = {s: inputs[s] for s in kept} if recompute else whole
    during = {s: micro * k.peak + k.fixed + borders[s] for s, k in kept.items()}
    held = peak = sum(k.state for k in kept.values()) + max(inputs[s] for s in kept)  # one waits for its turn
    for action in actions:
        stage, k = action.stage, kept[action.stage]
        if action.kind == "F":
            peak = max(peak, held + during[stage])
            held += before[stage]
        if action.kind in "BI":
            peak = max(peak, held + k.largest + during[stage] - (0.0 if recompute else before[stage]))
            held -= before[stage]
        if action.kind == "I":
            held += micro * k.deferred
        if action.kind == "W":
            peak = max(peak, held + k.largest)
            held -= micro * k.deferred
    return max(peak, sum(k.state for k in kept.values()) + max(k.loading for k in kept.values()))
