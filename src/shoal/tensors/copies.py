"""Copy a model, or restore it after a trial pass, even if it holds objects that cannot be copied."""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

_OF_MODULES = frozenset(vars(nn.Module()))
"""Attributes that every module has."""


def deep_copy[M: nn.Module](model: M, memo: Mapping[int, Any] | None = None) -> M:
    """``copy.deepcopy(model, memo)`` that shares uncopyable attributes (a lock, an open file, a generator)."""
    memo = memo or {}
    try:
        return copy.deepcopy(model, dict(memo))
    except Exception:
        shared = {
            id(value): value
            for module in model.modules()
            for key, value in vars(module).items()
            if key not in _OF_MODULES and id(value) not in memo and not _has_copy(value)
        }
        if not shared:
            raise
        return copy.deepcopy(model, {**shared, **memo})


def _has_copy(value: Any) -> bool:
    try:
        copy.deepcopy(value)
    except Exception:
        return False
    return True


@contextmanager
def unchanged(model: nn.Module) -> Iterator[None]:
    """On exit, restore the values, gradients, attributes and ``requires_grad`` flags of `model`, in place."""
    tensors = [*model.parameters(), *model.buffers()]
    tensors += [v for module in model.modules() for v in vars(module).values() if isinstance(v, Tensor) and v.is_leaf]
    values = [(t, t.detach().clone(), t.requires_grad, t.grad) for t in tensors]
    attributes = [(vars(module), dict(vars(module))) for module in model.modules()]
    insides = [(v, copy.copy(v)) for _, held in attributes for v in held.values() if isinstance(v, dict | list | set)]
    try:
        yield
    finally:
        for now, before in attributes:
            now.clear()
            now.update(before)
        for now, before in insides:
            now.clear()
            now.extend(before) if isinstance(now, list) else now.update(before)
        with torch.no_grad():
            for tensor, value, trained, gradient in values:
                if _is_writable(tensor):
                    tensor.detach().copy_(value)
                tensor.requires_grad_(trained)
                tensor.grad = gradient


def _is_writable(x: Tensor) -> bool:
    """Whether each element has memory of its own."""
    return x.layout == torch.strided and not any(
        size > 1 and not step for size, step in zip(x.shape, x.stride(), strict=True)
    )
