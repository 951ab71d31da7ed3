"""A map-style or iterable dataset, such as a ``torch.utils.data.Dataset``, as a corpus."""

from __future__ import annotations

import hashlib
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import IterableDataset

from shoal.data.corpus import Corpus, Dataset
from shoal.data.order import step_samples
from shoal.errors import UserError

Collate = Callable[[list[Any]], Any]

MOST_HELD_OUT = 1024
"""Maximum number of samples read from an iterable held-out dataset. They are kept in memory."""


class Samples(Corpus):
    """Datasets as a corpus.

    Args:
        given: a dataset, of which the share `held_out` is held out by a fixed permutation, or a (train, held-out) pair.
            An iterable dataset is repeated in its own order, and none of it is held out.
        collate: like a ``DataLoader``'s ``collate_fn``.

    Raises:
        UserError: it has no samples.
    """

    tokens_per_sample, vocab = 1, None

    def __init__(self, given: Any, *, held_out: float, collate: Collate) -> None:
        train: Any
        held: Any
        train, held = given if isinstance(given, tuple) else (given, ())
        if not _is_numbered(train):
            self.train: Dataset = Stream(train, collate)
        else:
            chosen = np.arange(len(train))
            if not isinstance(given, tuple) and (count := round(held_out * len(train))):
                apart = np.sort(step_samples(0, 0, samples=len(train), size=count))
                held, chosen = _Part(train, apart), np.setdiff1d(chosen, apart, assume_unique=True)
            self.train = Numbered(_Part(train, chosen), collate)
        self.held_out = Numbered(held if _is_numbered(held) else list(islice(held, MOST_HELD_OUT)), collate)

    def digest(self) -> str:
        """A hash of a few samples, or only of their shapes if their values are random."""
        h = hashlib.sha256(f"{len(self.train)} {len(self.held_out)}".encode())
        for part in (self.train, self.held_out):
            last = 0 if isinstance(part, Stream) else len(part) - 1
            for sample in sorted({0, last // 2, last}) if len(part) else ():
                first, again = ([_bytes(t) for t in part.batch([sample])] for _ in range(2))
                h.update(repr([(tuple(t.shape), t.dtype) for t in part.batch([sample])]).encode())
                h.update(b"".join(first) if first == again else b"")
        return h.hexdigest()[:16]


class Numbered:
    """A map-style dataset."""

    def __init__(self, source: Any, collate: Collate) -> None:
        self._source, self._collate = source, collate

    def __len__(self) -> int:
        return len(self._source)

    def batch(self, samples: Sequence[int]) -> tuple[Tensor, ...]:
        return _tensors(self._collate([self._source[int(i)] for i in samples]))


class Stream:
    """An iterable dataset, repeated endlessly.

    Every worker reads all of it and keeps its own samples.
    """

    in_order = True

    def __init__(self, source: Iterable[Any], collate: Collate) -> None:
        self._source, self._collate = source, collate
        self._at, self._left = 0, iter(source)

    def __len__(self) -> int:
        return sys.maxsize

    def batch(self, samples: Sequence[int]) -> tuple[Tensor, ...]:
        return _tensors(self._collate([self._sample(i) for i in samples]))

    def _sample(self, number: int) -> Any:
        if number < self._at:
            self._at, self._left = 0, iter(self._source)
        while True:
            sample = self._next()
            self._at += 1
            if self._at > number:
                return sample

    def _next(self) -> Any:
        for sample in self._left:
            return sample
        self._left = iter(self._source)
        for sample in self._left:
            return sample
        raise UserError("the dataset has no samples", key="data.source", hint="can it be iterated more than once?")


class _Part:
    """A subset of a dataset."""

    def __init__(self, source: Any, places: np.ndarray[Any, Any]) -> None:
        self._source, self._places = source, places

    def __len__(self) -> int:
        return len(self._places)

    def __getitem__(self, place: int) -> Any:
        return self._source[int(self._places[place])]


def is_dataset(given: Any) -> bool:
    """Whether `Samples` accepts `given`."""
    if isinstance(given, tuple):
        return len(given) == 2 and all(map(is_dataset, given))
    return not isinstance(given, str | bytes | Mapping | Tensor) and (
        _is_numbered(given) or isinstance(given, Iterable)
    )


def _is_numbered(given: Any) -> bool:
    return hasattr(given, "__getitem__") and hasattr(given, "__len__") and not isinstance(given, IterableDataset)


def _tensors(batch: Any) -> tuple[Tensor, ...]:
    """A batch as a tuple of tensors; a dictionary gives its values in order."""
    parts = tuple(
        batch.values() if isinstance(batch, Mapping) else batch if isinstance(batch, tuple | list) else [batch]
    )
    for part in parts:
        if not isinstance(part, Tensor):
            hint = 'write collate = "module:function" to turn a list of samples into a tuple of tensors'
            raise UserError(f"a batch of the dataset holds a {type(part).__name__}", key="data.collate", hint=hint)
    return parts


def _bytes(x: Tensor) -> bytes:
    return x.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().tobytes() if x.numel() else b""
