"""Counts of correct predictions, which a loss reports beside its result."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

Count = tuple[Tensor, Tensor]
"""The numbers of correct predictions and of all predictions."""

_counts = ContextVar[list[Count] | None]("counts", default=None)


@contextmanager
def counting(*, in_graph: bool = False) -> Iterator[list[Count]]:
    """Collect what losses `note` in this context.

    Args:
        in_graph: a captured operator graph runs instead of the loss's code. Count at its cross entropy.
    """
    token = _counts.set(counts := list[Count]())
    try:
        with _AtCrossEntropy() if in_graph else nullcontext():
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


def note_classes(logits: Tensor, labels: Tensor) -> None:
    """As `note`, for logits [B, C, …] and labels [B, …]. Negative labels are not counted."""
    if _counts.get() is not None:
        note(logits.argmax(1) == labels, labels >= 0)


class _AtCrossEntropy(TorchFunctionMode):
    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.ops.aten.cross_entropy_loss.default:
            note_classes(*args[:2])
        return func(*args, **(kwargs or {}))
