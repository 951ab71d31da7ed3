"""Tensors that record the operations applied to them and compute their values on demand.

``from_pretrained`` renames, transposes, splits and merges a checkpoint's tensors by architecture-specific rules. With
deferred tensors it does so without reading any data, and each parameter can later be computed from the files.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from shoal.devices.torch_private import (
    NO_TORCH_FUNCTION,
    TO_COPY,
    UNSAFE_VIEW,
    schema_of,
    tree_leaves,
    tree_map_only,
    wrapper_tensor,
)
from shoal.models import weight_files
from shoal.models.weight_files import Source

aten = torch.ops.aten
_ALIASES = (aten.detach.default, aten.alias.default)
_COPIES = (aten.cat.default, aten.stack.default, aten.clone.default, UNSAFE_VIEW, TO_COPY)
"""Operators other than views that only move values."""


@dataclass(eq=False, slots=True)
class Node:
    """How to compute a tensor: from a `source`, or as output `index` of `operator`.

    Args:
        meta: a meta tensor with its shape, strides and dtype.
        arguments: (args, kwargs) of `operator`, with nodes in place of deferred tensors.
        value: the computed tensor, kept once it has been modified in place.
    """

    meta: Tensor
    source: Source | None = None
    operator: Any = None
    arguments: Any = ()
    index: int | None = None
    value: Tensor | None = None

    def read(self, dtype: torch.dtype | None = None) -> Tensor:
        """Compute the values into new memory. Pass `stored_dtype` as `dtype` to skip the upcast."""
        result = self._compute(dtype)
        alone = result.is_contiguous() and result.untyped_storage().nbytes() == result.nbytes
        shared = any(node.value is not None for node in self._nodes())
        return result if alone and not shared else result.clone(memory_format=torch.contiguous_format)

    def sources(self) -> list[Source]:
        """The tensors that it is computed from."""
        return [node.source for node in self._nodes() if node.source is not None]

    def stored_dtype(self) -> torch.dtype:
        """The files' dtype if it is narrower and represents the values exactly; otherwise the tensor's dtype."""
        nodes, own = [*self._nodes()], self.meta.dtype
        moved = all(
            node.value is None
            and node.meta.dtype == own
            and (node.operator is None or node.operator.is_view or node.operator in _COPIES)
            and not any(isinstance(each, Tensor) for each in tree_leaves(node.arguments))
            for node in nodes
        )
        dtypes = {node.source.dtype for node in nodes if node.source is not None}
        return dtypes.pop() if moved and dtypes in ({torch.bfloat16}, {torch.float16}) else own

    def _compute(self, dtype: torch.dtype | None = None) -> Tensor:
        if self.value is not None:
            return self.value
        if self.source is not None:
            return weight_files.read(self.source, dtype or self.meta.dtype)
        args, kwargs = tree_map_only(Node, lambda node: node._compute(dtype), self.arguments)
        result = self.operator(*args, **kwargs)
        result = result if self.index is None else result[self.index]
        return result.to(dtype or self.meta.dtype)

    def _keep(self) -> None:
        """Compute and keep the base of this view before an in-place write."""
        if self.operator is not None and self.operator.is_view:
            self.arguments[0][0]._keep()
        else:
            self.value = self._compute()

    def _nodes(self) -> Iterator[Node]:
        yield self
        for each in tree_leaves(self.arguments):
            if isinstance(each, Node):
                yield from each._nodes()


class Deferred(Tensor):
    """A CPU tensor without memory, whose `node` computes its values."""

    node: Node

    @staticmethod
    def __new__(cls: Any, node: Node) -> Deferred:
        made = wrapper_tensor(cls, node.meta, torch.device("cpu"))
        made.node = node
        return made

    def __init__(self, node: Node) -> None:
        super().__init__()

    @classmethod
    def of(cls, source: Source) -> Deferred:
        return cls(Node(torch.empty(source.shape, dtype=source.dtype, device="meta"), source))

    __torch_function__ = NO_TORCH_FUNCTION

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        arguments = tree_map_only(Deferred, lambda tensor: tensor.node, (args, kwargs or {}))
        first, returns = arguments[0][0], schema_of(func).returns
        if func in _ALIASES:
            return cls(first)
        if func is aten.equal.default and all(map(_is_unchanged, arguments[0])):
            return weight_files.equal(*(node.source for node in arguments[0]))
        if schema_of(func).is_mutable and isinstance(first, Node):
            first._keep()
        if schema_of(func).is_mutable or not all("Tensor" in str(each.type) for each in returns):
            real_args, real_kwargs = tree_map_only(Node, Node._compute, arguments)
            result = func(*real_args, **real_kwargs)
            return args[0] if schema_of(func).is_mutable else result
        meta_args, meta_kwargs = tree_map_only((Node, Tensor), _meta, arguments)
        meta = func(*meta_args, **meta_kwargs | ({"device": "meta"} if "device" in meta_kwargs else {}))
        source = first.source if _is_unchanged(first) else None
        if func is TO_COPY and source is not None and source.dtype == first.meta.dtype:
            return cls(Node(meta, source))  # converted while it is read
        if isinstance(meta, Tensor):
            return cls(Node(meta, None, func, arguments))
        return type(meta)(cls(Node(each, None, func, arguments, index)) for index, each in enumerate(meta))


def _meta(value: Node | Tensor) -> Tensor:
    return value.meta if isinstance(value, Node) else value.to("meta")


def _is_unchanged(node: Any) -> bool:
    """Whether `node` is a tensor from a file, unchanged except for its dtype."""
    return isinstance(node, Node) and node.source is not None and node.value is None
