"""Counts of correct predictions, which a loss reports beside its result."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from torch import Tensor

Count = tuple[Tensor, Tensor]
"""The numbers of correct predictions and of all predictions."""

_counts = ContextVar[list[Count] | None]("counts", default=None)


@contextmanager
def counting() -> Iterator[list[Count]]:
    """Collect what losses `note` in this context."""
    token = _counts.set(counts := list[Count]())
    try:
        yield counts
    finally:
        _counts.reset(token)


def note(correct: Tensor, valid: Tensor | None = None) -> None:
    """Count a batch's predictions, if anybody is `counting`.

    Args:
        correct, valid: bool, for each prediction. By default all are valid.
    """
    if (counts := _counts.get()) is not None:
        valid = correct.new_ones(correct.shape) if valid is None else valid
        counts.append(((correct & valid).sum(), valid.sum()))


def is_counting() -> bool:
    return _counts.get() is not None
