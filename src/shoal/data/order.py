"""The sample order: a pure function of (seed, step), identical on every machine.

The global order is an endless chain of permutations of all samples, one per epoch, and step t takes the ids from
t·size on. Nothing depends on the number of workers: each takes its contiguous share of the step's ids.

A permutation sorts the ids by a keyed hash, in integer arithmetic. Library shuffles may change between versions, and
peers with different versions would silently train on overlapping data.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from functools import lru_cache, partial

import numpy as np
from numpy.typing import NDArray

from shoal.data.corpus import Dataset


def step_samples(seed: int, step: int, *, samples: int, size: int) -> list[int]:
    """The ids of the global batch of `step`, each in [0, samples).

    The cost does not depend on `step`: the current epoch's permutation is kept.

    Args:
        samples: number of samples in the dataset, at least 1.
        size: samples per step over all workers, at least 1; may exceed `samples`.

    Raises:
        ValueError: `step` is negative, or `samples` or `size` is not positive.
    """
    if step < 0 or samples < 1 or size < 1:
        raise ValueError(f"step {step}, samples {samples} or size {size} is out of range")
    return _ids_at(seed, step * size, (step + 1) * size, samples)


def _ids_at(seed: int, start: int, stop: int, samples: int) -> list[int]:
    """The ids at positions `start` to `stop` of the global order."""
    ids: list[int] = []
    while start + len(ids) < stop:
        epoch, at = divmod(start + len(ids), samples)
        ids += permutation(f"{seed}/{epoch}", samples)[at : at + stop - start - len(ids)].tolist()
    return ids


def samples_of(train: Dataset, seed: int, step: int, *, size: int) -> Sequence[int]:
    """`step_samples` of a dataset. One with ``in_order`` set is not shuffled; one with ``ids_at`` shuffles itself."""
    if getattr(train, "in_order", False):
        return range(step * size, (step + 1) * size)
    if hasattr(train, "ids_at"):
        return samples_at(train, seed, [(step * size, (step + 1) * size)])
    return step_samples(seed, step, samples=len(train), size=size)


def samples_at(train: Dataset, seed: int, spans: Iterable[tuple[int, int]]) -> list[int]:
    """The ids in these half-open spans of the global order."""
    if getattr(train, "in_order", False):
        return [place for start, stop in spans for place in range(start, stop)]
    ids_at = getattr(train, "ids_at", None) or partial(_ids_at, samples=len(train))
    return [id_ for start, stop in spans for id_ in ids_at(seed, start, stop)]


@lru_cache(maxsize=2)
def permutation(name: str, samples: int) -> NDArray[np.int64]:
    """The numbers below `samples` in the order that `name` selects. The array is read-only."""
    key = int.from_bytes(hashlib.sha256(name.encode()).digest()[:8], "big")
    order = np.argsort(_hash(np.arange(samples, dtype=np.uint64), key), kind="stable")
    order.setflags(write=False)
    return order


def _hash(ids: NDArray[np.uint64], key: int) -> NDArray[np.uint64]:
    """Output `id` of the SplitMix64 generator started at `key` (Steele et al. 2014): distinct for distinct ids."""
    x = ids * np.uint64(0x9E3779B97F4A7C15) + np.uint64(key)
    x = (x ^ (x >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    x = (x ^ (x >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return x ^ (x >> np.uint64(31))
