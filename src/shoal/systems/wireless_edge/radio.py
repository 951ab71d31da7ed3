"""Batch sizes and channel shares that maximise the learning efficiency of
`shoal.systems.wireless_edge.wireless_edge`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import astuple, dataclass

import numpy as np
from numpy.typing import NDArray

Array = NDArray[np.float64]
DEADLINES = 512
BISECTIONS = 48
TINY_S = 1e-12


@dataclass(frozen=True, slots=True, kw_only=True)
class EdgeDevice:
    """A member whose round takes ``fixed_s + b * sample_s + upload_s / s``, with batch size b and channel share s."""

    sample_s: float
    fixed_s: float = 0.0
    upload_s: float = 0.0
    smallest: int = 1
    largest: int


@dataclass(frozen=True, slots=True)
class Allocation:
    """Each device's batch size and share of the channel, and the time at which all uploads are complete."""

    batches: list[int]
    shares: list[float]
    finish_s: float


def allocate(devices: Sequence[EdgeDevice], overhead_s: float = 0.0) -> Allocation:
    """Maximise ``sqrt(total batch) / (finish time + overhead_s)``, up to the rounding of batch sizes.

    For a given finish time the largest total batch leaves each device a time ``level * sqrt(upload_s * sample_s)`` for
    its upload, within the bounds of its batch, at the level where the shares sum to 1. Finish times are searched on a
    grid.
    """
    sample_s, fixed_s, upload_s, smallest, largest = _columns(devices)
    earliest, latest = _finish(devices, np.stack([smallest, largest]))
    deadlines = np.geomspace(earliest, latest, DEADLINES)[:, None]

    def batches_at(log_level: Array) -> Array:
        uploading = np.exp(log_level)[:, None] * np.sqrt(upload_s * sample_s)
        return np.clip((deadlines - fixed_s - uploading) / sample_s, smallest, largest)

    def fits(log_level: Array) -> NDArray[np.bool_]:
        return _shares(upload_s, deadlines - fixed_s - sample_s * batches_at(log_level)).sum(1) <= 1

    exact = batches_at(_lowest(fits, np.full(DEADLINES, -40.0), np.full(DEADLINES, 40.0)))
    candidates = np.concatenate([np.floor(exact + 1e-6), np.round(exact), largest[None]])
    finish = _finish(devices, candidates)
    best = int(np.argmax(np.sqrt(candidates.sum(1)) / (finish + overhead_s)))
    shares = _shares(upload_s, finish[best] - fixed_s - sample_s * candidates[best])
    return Allocation(candidates[best].astype(int).tolist(), shares.tolist(), float(finish[best]))


def finish_time(devices: Sequence[EdgeDevice], batches: Sequence[int]) -> float:
    """The time at which the uploads are complete, with these batch sizes and the best shares."""
    return float(_finish(devices, np.array([batches], dtype=np.float64))[0])


def _finish(devices: Sequence[EdgeDevice], batches: Array) -> Array:
    sample_s, fixed_s, upload_s, _, _ = _columns(devices)
    computing = fixed_s + sample_s * batches

    def fits(finish: Array) -> NDArray[np.bool_]:
        return _shares(upload_s, finish[:, None] - computing).sum(1) <= 1

    return _lowest(fits, computing.max(1), computing.max(1) + upload_s.sum() + TINY_S)


def _columns(devices: Sequence[EdgeDevice]) -> Array:
    columns = np.array([astuple(device) for device in devices], dtype=np.float64).T
    columns[0] = columns[0].clip(min=TINY_S)
    return columns


def _shares(upload_s: Array, available_s: Array) -> Array:
    return upload_s / available_s.clip(min=TINY_S)


def _lowest(holds: Callable[[Array], NDArray[np.bool_]], low: Array, high: Array) -> Array:
    """By bisection, for each element, the lowest value from which the condition holds."""
    for _ in range(BISECTIONS):
        middle = (low + high) / 2
        true = holds(middle)
        low = np.where(true, low, middle)
        high = np.where(true, middle, high)
    return high
