"""Runs an operator on fake tensors from what it returned for the same shapes before.

A trial pass repeats the same few hundred calls in every layer. torch caches most of them too, but its lookup costs
several times as much, and it computes every call with ``out=`` anew.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from shoal.devices.torch_private import fake_beside, is_plain_fake, storage_id

PLAIN = (int, float, bool, str, type(None), torch.dtype, torch.device, torch.layout, torch.memory_format)
"""The types of arguments that are their own key."""


class _Layout(NamedTuple):
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    offset: int
    dtype: torch.dtype


class _Result(NamedTuple):
    """`source` is the index of the tensor argument whose storage it has, if any. Without a `layout`, it is that one."""

    source: int | None
    layout: _Layout | None


class _NotPlain(Exception):
    """The result may depend on more than the layout of an argument."""


_results: dict[Hashable, _Result] = {}


def call(operator: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """``operator(*args, **kwargs)``, from within a dispatch mode."""
    tensors: list[Tensor] = []
    try:
        key = operator, _key(args, tensors), _key([*kwargs.items()], tensors), torch.get_default_dtype()
    except _NotPlain:
        return operator(*args, **kwargs)
    if (known := _results.get(key)) is not None:
        if known.layout is None:
            return tensors[known.source or 0]
        return fake_beside(tensors[known.source or 0], *known.layout, is_view=known.source is not None)
    before = [*map(_layout, tensors)]
    out = operator(*args, **kwargs)
    if tensors and before == [*map(_layout, tensors)] and (result := _described(out, tensors, kwargs)) is not None:
        _results[key] = result
    return out


def _key(values: Sequence[Any], tensors: list[Tensor]) -> tuple[Hashable, ...]:
    """What a result may depend on. Appends the tensors among `values` to `tensors`."""
    parts: list[Hashable] = []
    for value in values:
        if type(value) in PLAIN:
            parts.append((type(value), value))  # 1, 1.0 and True are equal, but promote differently
        elif type(value) in (list, tuple):
            parts.append(_key(value, tensors))
        elif is_plain_fake(value):
            tensors.append(value)
            parts.append(_layout(value))
        else:
            raise _NotPlain
    return tuple(parts)


def _layout(tensor: Tensor) -> _Layout:
    return _Layout(tensor.shape, tensor.stride(), int(tensor.storage_offset()), tensor.dtype)


def _described(out: Any, tensors: Sequence[Tensor], kwargs: Mapping[str, Any]) -> _Result | None:
    """None unless `out` is one tensor that can be made again from its arguments."""
    if not is_plain_fake(out):
        return None
    storage = out.untyped_storage()
    sharing = [k for k, tensor in enumerate(tensors) if storage_id(tensor.untyped_storage()) == storage_id(storage)]
    if not sharing:
        is_tight = not out.storage_offset() and storage.nbytes() == out.numel() * out.element_size()
        return _Result(None, _layout(out)) if is_tight else None
    if out is kwargs.get("out") and out is tensors[-1]:
        return _Result(len(tensors) - 1, None)
    if len(sharing) > 1:  # the arguments of another call may be distinct
        return None
    return _Result(sharing[0], None if out is tensors[sharing[0]] else _layout(out))
