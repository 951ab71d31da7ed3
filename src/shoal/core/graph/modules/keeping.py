"""Measures, and may round, the activations of the blocks that selective checkpointing does not recompute."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import AbstractContextManager
from functools import partial
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn

from shoal.core.graph.modules.recomputing import can_wrap, wrapping

_Packed = tuple[Tensor, torch.dtype]


class KeptActivations:
    """What some blocks save in one forward pass.

    Args:
        rounded: float32 activations that are at least as large as a block's input are saved in bfloat16. Smaller ones,
            such as the statistics of a norm or a softmax, stay exact. So does the forward pass.
    """

    def __init__(self, blocks: Collection[nn.Module], *, rounded: bool = False) -> None:
        self._blocks = [block for block in blocks if can_wrap(block)]
        self._rounded = rounded
        lasting = chain.from_iterable(chain(block.parameters(), block.buffers()) for block in self._blocks)
        self._lasting = {tensor.untyped_storage().data_ptr() for tensor in lasting}
        self._storage_bytes: dict[int, int] = {}
        self._copies: dict[tuple[int, int], tuple[Tensor, Tensor]] = {}
        """Address and size → a tensor of the running block, held so that no other gets its address, and its copy."""
        self.input_bytes = 0
        """The size of the blocks' inputs, which checkpointing would have saved instead."""

    @property
    def saved_bytes(self) -> int:
        """Without parameters and buffers."""
        return sum(self._storage_bytes.values())

    def recording(self) -> AbstractContextManager[None]:
        """A context for the forward pass."""
        return wrapping(self._blocks, lambda block, forward: partial(self._forward, forward))

    def _forward(self, forward: Callable[..., Any], *args: Any, **named: Any) -> Any:
        hidden = args[0] if args and isinstance(args[0], Tensor) else None
        self.input_bytes += 0 if hidden is None else hidden.nbytes
        least_rounded = hidden.numel() if hidden is not None and self._rounded else None
        try:
            with torch.autograd.graph.saved_tensors_hooks(partial(self._pack, least_rounded), _unpack):
                return forward(*args, **named)
        finally:
            self._copies.clear()

    def _pack(self, least_rounded: int | None, tensor: Tensor) -> _Packed:
        saved = tensor.detach()
        if saved.untyped_storage().data_ptr() in self._lasting:
            return saved, tensor.dtype
        is_large = least_rounded is not None and saved.numel() >= least_rounded
        if is_large and saved.dtype == torch.float32 and saved.is_contiguous():
            saved = self._copy(saved)
        storage = saved.untyped_storage()
        self._storage_bytes[storage.data_ptr()] = storage.nbytes()
        return saved, tensor.dtype

    def _copy(self, tensor: Tensor) -> Tensor:
        """`tensor` in bfloat16. Operators that save the same tensor share one copy."""
        place = (tensor.data_ptr(), tensor.numel())
        if place not in self._copies:
            self._copies[place] = tensor, tensor.bfloat16()
        return self._copies[place][1].view(tensor.shape)


def _unpack(packed: _Packed) -> Tensor:
    saved, dtype = packed
    return saved.to(dtype)
