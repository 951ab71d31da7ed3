"""Reads leased rows as the script's loader would: in its workers, ahead of their step, and onto its device."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader

from shoal.api.sharing.isolation import preserved
from shoal.api.sharing.rows import MicroBatches, Rows
from shoal.devices.torch_private import tree_map_only
from shoal.errors import UserError
from shoal.utils.randomness import own_randomness

LOADER_OPTIONS = (
    "collate_fn",
    "num_workers",
    "worker_init_fn",
    "multiprocessing_context",
    "prefetch_factor",
    "persistent_workers",
    "pin_memory",
    "timeout",
)
CHECKED_SEED = 0


def is_prepared(loader: Any) -> bool:
    """Whether `loader` comes from Accelerate's ``prepare``."""
    return hasattr(loader, "gradient_state")


class _Expected:
    """A batch sampler. `requested` holds what it has given to the workers, and the script has not yet taken."""

    def __init__(self) -> None:
        self.source: Iterator[list[int]] = iter(())
        self.requested: deque[list[int]] = deque()

    def __iter__(self) -> Iterator[list[int]]:
        for rows in self.source:
            self.requested.append(rows)
            yield rows


class BatchReader:
    """Reads batches of `loader`. Unless it `collates`, it gives the data set's rows as they are."""

    def __init__(self, loader: Any, *, collates: bool = True) -> None:
        self._device = _device_of(loader) if collates else None
        self._expected = _Expected()
        options = {name: getattr(loader, name) for name in LOADER_OPTIONS}
        if not collates:
            options |= {"collate_fn": _unchanged, "pin_memory": False, "num_workers": min(1, loader.num_workers)}
        self._loader = DataLoader(loader.dataset, batch_sampler=self._expected, generator=torch.Generator(), **options)
        self._batches: Iterator[Any] = iter(())

    def read(self, micro_batches: MicroBatches, following: Iterable[list[int]] = ()) -> list[Any]:
        """The collated `micro_batches`. The workers go on with those that are expected to follow."""
        expected = self._expected
        batches = []
        for number, rows in enumerate(micro_batches):
            if not expected.requested or expected.requested[0] != rows:
                expected.requested.clear()
                expected.source = chain(micro_batches[number:], following)
                self._batches = iter(self._loader)
            batches.append(next(self._batches))
            expected.requested.popleft()
        return [_moved(batch, self._device) for batch in batches]


class SampleBatch:
    """A micro-batch of `rows` that depends on `seed`. It is read once, so all its parts have the same augmentations."""

    def __init__(self, rows: Rows, seed: int) -> None:
        self._loader = loader = rows.loader
        (self._numbers,) = Rows(loader).at([(0, rows.micro)], rows.micro, seed)
        with preserved(loader), own_randomness():
            (self._rows,) = BatchReader(loader, collates=False).read([self._numbers])

    def __len__(self) -> int:
        return len(self._numbers)

    def part(self, places: list[int]) -> Any:
        """The batch of the rows at `places`. A data set that collates its rows itself is read again."""
        loader = self._loader
        with preserved(loader):
            if not isinstance(self._rows, list) or len(self._rows) != len(self):
                return BatchReader(loader).read([[self._numbers[place] for place in places]])[0]
            rows = [tree_map_only(Tensor, Tensor.clone, self._rows[place]) for place in places]  # it may change them
            return _moved(loader.collate_fn(rows), _device_of(loader))


def _unchanged(rows: Any) -> Any:
    return rows


def _device_of(loader: Any) -> torch.device | None:
    return getattr(loader, "device", None) if is_prepared(loader) else None


def _moved(batch: Any, device: torch.device | None) -> Any:
    if device is None:
        return batch
    from accelerate.utils import send_to_device

    return send_to_device(batch, device)


def check_batches(rows: Rows) -> None:
    """Raise a `UserError` unless the first batch that a member would lease is the one that the script's loader gives.

    Both are read with the same random numbers. Data that differs between two such readings is not compared.
    """
    own = _own_batch(rows)
    hint = "do all work on a batch in the data set or in collate_fn"
    try:
        leased = _leased_batch(rows)
    except Exception as error:
        raise UserError(f"the loader's batches cannot be read in parts: {error!r}", hint=hint) from error
    place = next(_differences(own, leased, "batch"), None)
    if place is not None and not any(_differences(own, _own_batch(rows), "batch")):
        problem = f"{type(rows.loader).__name__} gives another {place} than its sampler, data set and collate_fn do"
        raise UserError(problem, hint=hint)


def _own_batch(rows: Rows) -> Any:
    with rows.in_epoch(0, CHECKED_SEED):
        getattr(rows.loader, "base_dataloader", rows.loader).generator = torch.Generator()  # seeds the workers
        return next(iter(rows.loader))


def _leased_batch(rows: Rows) -> Any:
    first = Rows(rows.loader).at([(0, rows.micro)], rows.micro, CHECKED_SEED)
    with rows.in_epoch(0, CHECKED_SEED):
        next(iter(rows.loader.batch_sampler))  # draws the random numbers that precede the loader's first batch
        return BatchReader(rows.loader).read(first)[0]


def _differences(one: Any, other: Any, place: str) -> Iterator[str]:
    """The places in which two batches differ. Objects of other libraries are compared by their types."""
    if type(one) is not type(other):
        yield place
    elif isinstance(one, Mapping) and one.keys() == other.keys():
        for key in one:
            yield from _differences(one[key], other[key], f"{place}[{key!r}]")
    elif isinstance(one, list | tuple) and len(one) == len(other):
        for number, pair in enumerate(zip(one, other, strict=True)):
            yield from _differences(pair[0], pair[1], f"{place}[{number}]")
    elif isinstance(one, Mapping | list | tuple) or not _are_equal(one, other):
        yield place


def _are_equal(one: Any, other: Any) -> bool:
    if isinstance(one, Tensor):
        if one.is_nested or one.is_meta or one.layout != torch.strided:
            return one.device == other.device
        is_alike = (one.shape, one.dtype, one.device) == (other.shape, other.dtype, other.device)
        return is_alike and bool(torch.isclose(one, other, equal_nan=True).all())
    if isinstance(one, np.ndarray):
        return one.dtype == object or np.array_equal(one, other, equal_nan=one.dtype.kind == "f")
    return not isinstance(one, str | bytes | int | float) or repr(one) == repr(other)
