"""Float32 copies of frozen 16-bit matrices, for a CPU that has the memory.

Upcasting a matrix takes a quarter of the time of its product with a single record, and the stages of a pipeline compute
such small micro-batches. The copies are no part of the model, so nothing stores, sends or duplicates them.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

_COPIES = WeakIdKeyDictionary()
"""Weight → its copy, or None before its first use."""


def allow(weights: Iterable[Tensor], budget_bytes: float) -> None:
    """Let the first `weights` have copies, as many as fit into the budget. The others lose theirs."""
    for weight in weights:
        budget_bytes -= 4 * weight.numel()
        if budget_bytes >= 0:
            _COPIES.setdefault(weight, None)
        else:
            _COPIES.pop(weight, None)


def operand(weight: Tensor) -> Tensor:
    """The copy of `weight` if it may have one and the product is in float32; otherwise `weight` itself."""
    if torch.compiler.is_compiling() or weight not in _COPIES or torch.is_autocast_enabled(weight.device.type):
        return weight
    if (copy := _COPIES[weight]) is None:
        copy = _COPIES[weight] = weight.detach().float()
    return copy
