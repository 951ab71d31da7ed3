"""The peak memory of a stage: its state, its micro-batches in flight and its temporaries.

A micro-batch holds its saved activations from the forward pass (F) until the backward pass. A split backward pass frees
them at I and holds the operands of the weight gradients until W. With activation checkpointing, a micro-batch in flight
holds only the stage's inputs, and only the one in its backward pass has activations. With per-block checkpointing it
holds each block's input, and one block's activations exist at a time.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, reduce

import numpy as np

from shoal.schedule import Action, Stages
from shoal.schedule._stages import After, waits
from shoal.utils import registry


@dataclass(frozen=True, slots=True)
class StageBytes[Bytes: (float, np.ndarray)]:
    """The memory of one stage, or of every layer range at once, in bytes.

    Args:
        state: parameters, gradients, optimizer state and buffers.
        largest: the temporary gradient that is about to be accumulated, and any key-value cache.
        fixed: saved per micro-batch, independent of its size.
        saved, deferred, peak: per sample; see `shoal.core.graph.Layer`.
        loading: needed in addition to `state` while weights are loaded.
        by_block: the sizes under per-block checkpointing, if the stage supports it.
    """

    state: Bytes
    largest: Bytes
    saved: Bytes
    fixed: Bytes
    deferred: Bytes
    peak: Bytes
    loading: float = 0.0
    by_block: StageBytes[Bytes] | None = None


ALL_AT_A_TIME = ("gpipe", "ministages")
"""Schedules in which a stage finishes all forward passes before its first backward pass."""
EAGER = "eager-1f1b"
DEEP = "deep-1f1b"
RUN_AHEAD = {EAGER: 2, DEEP: 3}
"""The micro-batches that a stage holds for each later stage, in schedules where that is more than one."""
KEPT_SHARE = 0.8
"""The share of a device's unused memory that holds activations which would otherwise be recomputed."""
ROUNDED_SHARE = 0.55
"""What remains of a block's activations if the large ones are kept in bfloat16, as they are with lossy links."""
JOINED = 1.5
"""Short samples are joined into micro-batches of about this many times the planned number."""


def in_flight(schedule: str, place: int, after: After, count: int) -> int:
    """The maximum number of micro-batches in flight at stage `place`, assuming one stage per device."""
    if schedule in ALL_AT_A_TIME:
        return count
    ahead = waits(after).behind[place] * RUN_AHEAD.get(schedule, 1)
    return min(count, ahead + 1)


@dataclass(frozen=True, slots=True)
class Occupancy:
    """The Pareto-maximal pairs of (micro-batches before their backward pass, micro-batches between I and W) at a stage:
    `computing` in addition to the one being computed, `resting` between passes."""

    computing: tuple[tuple[int, int], ...]
    resting: tuple[tuple[int, int], ...]


def occupancy(schedule: str, place: int, after: After, count: int, *, team: bool = False) -> Occupancy:
    """The occupancy of stage `place`, assuming one stage per device.

    A tensor-parallel group (`team`) holds one more micro-batch, to overlap compute with communication.
    """
    if team:
        alone = occupancy(schedule, place, after, count)
        more = (tuple((min(n + 1, count), late) for n, late in pairs) for pairs in (alone.computing, alone.resting))
        return Occupancy(*more)
    if schedule in (*ALL_AT_A_TIME, "1f1b", *RUN_AHEAD):
        flying = in_flight(schedule, place, after, count)
        return Occupancy(((flying - 1, 0),), ((flying, 0),))
    count = min(count, 3 * len(after))  # from then on the order repeats itself
    return _occupancies(schedule, waits(after).after, count)[place]


@cache
def _occupancies(schedule: str, after: After, count: int) -> tuple[Occupancy, ...]:
    """Count occupancies from the schedule's actual order."""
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


def most[Bytes: (float, np.ndarray)](
    kept: StageBytes[Bytes],
    inputs: Bytes,
    borders: Bytes,
    stages: Occupancy,
    *,
    recompute: bool,
    micro: int,
    share: int,
) -> Bytes:
    """The peak bytes of a stage.

    Args:
        inputs, borders: per micro-batch; see `shoal.planners.costs.traffic.Traffic`.
        micro, share: samples per micro-batch and per step.
    """
    if recompute and kept.by_block is not None:
        kept, recompute = kept.by_block, False
    left = share - micro  # samples that the other micro-batches can have
    always = kept.state + kept.largest + inputs  # one input is queued
    during = micro * kept.peak + kept.fixed + borders

    def keeping(before: int, late: int, samples: int) -> Bytes:
        first = before * inputs if recompute else min(before * micro, samples) * kept.saved
        rest = 0.0 if recompute else before * (kept.fixed + borders)
        return first + rest + late * micro * kept.deferred

    found = [during + keeping(*pair, left) for pair in stages.computing]
    found += [keeping(*pair, share) for pair in stages.resting]
    return reduce(np.maximum, [always + reduce(np.maximum, found), kept.state + kept.loading])


def spared_share(kept: StageBytes[float], unused_bytes: float, *, samples: int, fill: float, rounded: bool) -> float:
    """The share of a stage's blocks that selective checkpointing does not recompute, with `samples` in flight."""
    if kept.by_block is None:
        return 0.0
    saved = kept.saved * (ROUNDED_SHARE if rounded else 1.0)
    needed_bytes = samples * min(1.0, JOINED * fill) * (saved - kept.by_block.saved)
    return min(1.0, KEPT_SHARE * max(0.0, unused_bytes) / needed_bytes) if needed_bytes > 0.0 else 0.0


def most_by_order(
    actions: Sequence[Action],
    kept: Mapping[int, StageBytes[float]],
    inputs: Sequence[float],
    borders: Sequence[float],
    *,
    recompute: bool,
    micro: int,
) -> float:
    """The peak bytes of a device that runs `actions` in order; `kept`, `inputs` and `borders` are indexed by stage."""
    if recompute and all(k.by_block is not None for k in kept.values()):
        kept, recompute = {s: k.by_block or k for s, k in kept.items()}, False
    whole = {s: micro * k.saved + k.fixed + borders[s] for s, k in kept.items()}
    before = {s: inputs[s] for s in kept} if recompute else whole
    during = {s: micro * k.peak + k.fixed + borders[s] for s, k in kept.items()}
    held = peak = sum(k.state for k in kept.values()) + max(inputs[s] for s in kept)  # one input is queued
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
