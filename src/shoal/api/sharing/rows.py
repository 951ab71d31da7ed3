"""The rows of a script's data in the order of its sampler, and batches of them from its collator."""

from __future__ import annotations

import copy
import random
from collections.abc import Generator, Iterable, Sequence
from contextlib import contextmanager
from functools import lru_cache
from typing import Any

import numpy as np
import torch
from torch.utils.data import IterableDataset

from shoal.errors import UserError


class Rows:
    """The data of `loader`, of whose batches `accumulation` make a step.

    A step has `batch` positions in the run's order, even the last of an epoch, some of which then have no row.

    Raises:
        UserError: the loader has no numbered rows, or forms its batches itself.
    """

    def __init__(self, loader: Any, accumulation: int = 1) -> None:
        self.dataset = getattr(loader, "dataset", None)
        if isinstance(self.dataset, IterableDataset) or not hasattr(self.dataset, "__len__"):
            raise UserError(
                "a streamed data set cannot be shared", hint="give a DataLoader of a data set with a length"
            )
        batch_sampler = loader.batch_sampler
        if not (hasattr(batch_sampler, "sampler") and hasattr(batch_sampler, "batch_size")):
            problem = f"batches of {type(batch_sampler).__name__} cannot be divided among members"
            raise UserError(problem, hint="give the DataLoader a batch_size")
        self._sampler = batch_sampler.sampler
        self._collate = loader.collate_fn
        self.micro: int = batch_sampler.batch_size
        self.batch = self.micro * accumulation
        self._in_epoch = len(loader) * self.micro
        self._steps_per_epoch = -(-len(loader) // accumulation)
        self._order = lru_cache(2)(self._make_order)
        if not self._steps_per_epoch:
            raise UserError("the data has no batch", hint="give more rows, or a smaller batch_size")

    def at(self, spans: Iterable[Sequence[int]], seed: int) -> list[int]:
        """The rows at the positions of these ranges."""
        rows: list[int] = []
        for position in (position for start, stop in spans for position in range(start, stop)):
            epoch, place = divmod(position, self._steps_per_epoch * self.batch)
            rows += self._order(epoch, seed)[place : place + 1]
        return rows

    def collated(self, rows: Sequence[int]) -> Any:
        dataset: Any = self.dataset
        several = getattr(dataset, "__getitems__", None)
        return self._collate(several([*rows]) if several else [dataset[row] for row in rows])

    def _make_order(self, epoch: int, seed: int) -> list[int]:
        sampler = copy.copy(self._sampler)
        if hasattr(sampler, "set_epoch"):
            sampler.set_epoch(epoch)
        elif hasattr(sampler, "generator"):
            sampler.generator = torch.Generator().manual_seed(seed + epoch)
        with own_randomness(seed + epoch):
            return [int(row) for row in sampler][: self._in_epoch]


def next_shuffle_seed() -> int:
    """The seed that a shuffling `DataLoader` will draw if it is iterated now. It draws one for its workers first."""
    with torch.random.fork_rng(devices=[]):
        _, seed = (int(torch.empty((), dtype=torch.int64).random_()) for _ in range(2))
    return seed


@contextmanager
def own_randomness(seed: int = 0) -> Generator[None]:
    """A context whose random numbers depend on `seed` alone, and which leaves the script's generators unchanged."""
    states = random.getstate(), np.random.get_state()
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(seed)
        random.seed(seed)
        np.random.seed(seed % 2**32)
        try:
            yield
        finally:
            random.setstate(states[0])
            np.random.set_state(states[1])
