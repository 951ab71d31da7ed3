"""Tokenised samples in a temporary file, until it is known which of them are held out."""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Sequence
from concurrent.futures import Executor, Future
from typing import Any, BinaryIO

import numpy as np
from numpy.typing import NDArray

from shoal.data import tokens
from shoal.data.chat.samples import Sample
from shoal.data.packing import MARKS, Marking

BATCH_SAMPLES = 512
BATCH_CHARACTERS = 1 << 19
"""A batch ends at either of these. The tokenizer needs about 100 bytes of memory per character."""


class Spool:
    """Tokenises samples a batch at a time, on the one thread of `executor`, while the caller reads the next ones."""

    def __init__(self, file: BinaryIO, marking: Marking, executor: Executor) -> None:
        self._file = file
        self._marking = marking
        self._executor = executor
        self._dtype = tokens.dtype_for(marking.vocab * MARKS)
        self._batch = list[Sample]()
        self._characters = 0
        self._pending: Future[None] | None = None
        self._lengths = list[Sequence[int]]()
        """Of the samples in each batch that was written."""

    def add(self, sample: Sample) -> None:
        self._batch.append(sample)
        self._characters += sum(len(text) for text, _ in sample.parts)
        if len(self._batch) >= BATCH_SAMPLES or self._characters >= BATCH_CHARACTERS:
            self._wait()
            self._pending = self._executor.submit(self._write, self._batch)
            self._batch = []
            self._characters = 0

    def finish(self) -> None:
        self._wait()
        if self._batch:
            self._write(self._batch)

    def chosen(self, mask: NDArray[np.bool_]) -> Iterator[NDArray[Any]]:
        """After `finish`, the marked ids of the samples for which `mask` is true, in pieces."""
        self._file.seek(0)
        first = 0
        for lengths in self._lengths:
            ids = np.frombuffer(self._file.read(sum(lengths) * self._dtype.itemsize), self._dtype)
            yield ids[np.repeat(mask[first : first + len(lengths)], lengths)]
            first += len(lengths)

    def _wait(self) -> None:
        if self._pending is not None:
            self._pending.result()

    def _write(self, batch: Sequence[Sample]) -> None:
        marked = self._marking.marked([sample.joined_parts for sample in batch])
        samples = [
            np.append(ids, sample.continuation) if sample.continuation else ids  # a learned id is its own mark
            for ids, sample in zip(marked, batch, strict=True)
        ]
        self._file.write(np.concatenate(samples).astype(self._dtype).tobytes())
        self._lengths.append(array("q", map(len, samples)))
