"""The rows of a script's data in the order of its sampler, and their division into micro-batches."""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from enum import Enum, auto
from functools import lru_cache
from itertools import islice
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from shoal.api.sharing.isolation import preserved
from shoal.errors import UserError
from shoal.utils.randomness import own_randomness

Spans = Iterable[Sequence[int]]
"""Ranges of positions in the run's order."""
MicroBatches = list[list[int]]

PAIRED_FROM = 4
"""With micro-batches of this size, a script may never have met a single row, which breaks batch normalisation and
``squeeze()``. It gets such a row twice, which leaves a mean unchanged."""


class Division(Enum):
    """What the members divide among themselves."""

    ROWS = auto()
    """Any rows, since the loss is known to be a mean over independent ones."""
    MICRO_BATCHES = auto()
    """Whole micro-batches, and rows only if a step has just one."""
    EACH_MICRO_BATCH = auto()
    """The rows of each micro-batch, since the script counts micro-batches to find the end of a step."""


class Rows:
    """The data of `loader`, of whose batches `accumulation` make a step.

    Attributes:
        micro, batch: the rows of a micro-batch and of a step.
        positions: of a step in the run's order, if this script hosts it. Each stands for equally many rows. At the end
            of an epoch some have none.
        keeps_micro_batches: each of those positions is a whole micro-batch.

    Raises:
        UserError: the loader has no numbered rows, or its batches have no fixed size.
    """

    def __init__(self, loader: Any, accumulation: int = 1, division: Division = Division.ROWS) -> None:
        _check(loader)
        self.loader = loader
        self.dataset = loader.dataset
        self.accumulation = accumulation
        self.division = division
        self.micro: int = loader.batch_sampler.batch_size
        self.batch = self.micro * accumulation
        self.steps_per_epoch = -(-len(loader) // accumulation)
        self.positions = self.batch
        if accumulation > 1 and division is not Division.ROWS:
            self.positions = accumulation if division is Division.MICRO_BATCHES else self.micro
        self.keeps_micro_batches = accumulation > 1 and division is Division.MICRO_BATCHES
        self._order = lru_cache(2)(self._make_order)

    def micro_count(self, step: int) -> int:
        """The number of micro-batches that `step` has in the script alone."""
        return min(self.accumulation, len(self.loader) - step % self.steps_per_epoch * self.accumulation)

    def is_short(self, step: int) -> bool:
        """Whether `step` ends an epoch with fewer rows than the steps before it."""
        count = self.steps_per_epoch
        return count > 1 and step % count == count - 1 and len(self.dataset) < count * self.batch

    def are_whole(self, positions: int) -> bool:
        """Whether a member gets the script's own micro-batches, in a run whose steps have so many `positions`."""
        return self.division is Division.MICRO_BATCHES and positions == self.accumulation

    def at(self, spans: Spans, positions: int, seed: int) -> MicroBatches:
        """The rows at `spans`, in a run whose steps have so many `positions`."""
        unit = self.batch // positions
        places = [place for start, stop in spans for place in range(start * unit, stop * unit)]
        rows = [self._row(place, seed) for place in places]
        parts = [rows[first : first + self.micro] for first in range(0, len(rows), self.micro)]
        present = [kept for part in parts if (kept := [row for row in part if row is not None])]
        if present and self.division is Division.EACH_MICRO_BATCH:
            present = _spread([row for part in present for row in part], self.micro_count(places[0] // self.batch))
        if self.division is not Division.ROWS and self.micro >= PAIRED_FROM and not self.are_whole(positions):
            present = [part * 2 if len(part) == 1 else part for part in present]
        return present

    def after(self, spans: Spans, positions: int, seed: int) -> Iterator[list[int]]:
        """The micro-batches that follow those at `spans` in their epoch, if the members' shares stay as they are."""
        spans = [*spans]
        step = spans[0][0] // positions
        for ahead in range(1, self.steps_per_epoch - step % self.steps_per_epoch):
            shift = ahead * positions
            yield from self.at([(start + shift, stop + shift) for start, stop in spans], positions, seed)

    @contextmanager
    def in_epoch(self, epoch: int, seed: int) -> Generator[None]:
        """A context in which the loader has the order that all members give to `epoch`."""
        batch_sampler = self.loader.batch_sampler
        with preserved(self.loader), own_randomness(seed + epoch):
            if hasattr(self.loader, "set_epoch"):
                self.loader.set_epoch(epoch)
            sampler: Any
            for sampler in (batch_sampler, getattr(batch_sampler, "sampler", None)):
                if hasattr(sampler, "set_epoch"):
                    sampler.set_epoch(epoch)
                elif isinstance(getattr(sampler, "generator", False), torch.Generator | None):
                    sampler.generator = torch.Generator().manual_seed(seed + epoch)
            yield

    def _row(self, place: int, seed: int) -> int | None:
        epoch, place = divmod(place, self.steps_per_epoch * self.batch)
        number, place = divmod(place, self.micro)
        order = self._order(epoch, seed)
        return order[number][place] if number < len(order) and place < len(order[number]) else None

    def _make_order(self, epoch: int, seed: int) -> MicroBatches:
        with self.in_epoch(epoch, seed):
            return [[*rows] for rows in islice(self.loader.batch_sampler, len(self.loader))]


def _check(loader: Any) -> None:
    if not isinstance(loader, DataLoader):
        problem = f"the batches come from a {type(loader).__name__}, so their rows cannot be divided among members"
        raise UserError(problem, hint="give the DataLoader itself")
    if isinstance(loader.dataset, IterableDataset) or not hasattr(loader.dataset, "__len__"):
        raise UserError("a streamed data set cannot be shared", hint="give a DataLoader of a data set with a length")
    if not isinstance(getattr(loader.batch_sampler, "batch_size", None), int):
        source = type(loader.batch_sampler or loader.sampler).__name__
        raise UserError(f"batches of {source} cannot be divided among members", hint="give the DataLoader a batch_size")
    if not len(loader):
        raise UserError("the data has no batch", hint="give more rows, or a smaller batch_size")


def _spread(rows: list[int], count: int) -> MicroBatches:
    """`count` micro-batches of nearly equal size. Rows are repeated if they are too few."""
    return [rows[number::count] or [rows[number % len(rows)]] for number in range(count)]
