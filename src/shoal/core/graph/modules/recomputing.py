"""Activation checkpointing of a model's repeated layers, for models that are not cut.

Only the layers' inputs are kept. Recomputation draws the same random numbers and does not update running statistics.

Source: Chen, Xu, Zhang and Guestrin, "Training Deep Nets with Sublinear Memory Cost", arXiv 1604.06174.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from shoal.core.graph.layers import repeated
from shoal.utils.torch_private import own_buffers


@contextmanager
def recomputing(model: nn.Module, kept: Collection[nn.Module] = ()) -> Iterator[None]:
    """Checkpoint the repeated layers of `model`, except those that are `kept`, in a forward pass in this context."""
    parts = [part for part in repeated(model) if "forward" not in vars(part)]  # skip layers that are already patched
    parts = [part for part in parts if part not in kept]
    for part in parts:
        part.forward = partial(_checkpointed, part, part.forward)
    try:
        yield
    finally:
        for part in parts:
            del part.forward


@contextmanager
def saved_storages(parts: Collection[nn.Module]) -> Iterator[dict[int, int]]:
    """Address → bytes of the activations that `parts` save in a forward pass in this context."""
    lasting = chain.from_iterable(chain(part.parameters(), part.buffers()) for part in parts)
    excluded = {tensor.untyped_storage().data_ptr() for tensor in lasting}
    sizes: dict[int, int] = {}

    def pack(tensor: Tensor) -> Tensor:
        storage = tensor.untyped_storage()
        if storage.data_ptr() not in excluded:
            sizes[storage.data_ptr()] = storage.nbytes()
        return tensor.detach()

    def counted(forward: Callable[..., Any], *args: Any, **named: Any) -> Any:
        with torch.autograd.graph.saved_tensors_hooks(pack, lambda tensor: tensor):
            return forward(*args, **named)

    parts = [part for part in parts if "forward" not in vars(part)]
    for part in parts:
        part.forward = partial(counted, part.forward)
    try:
        yield sizes
    finally:
        for part in parts:
            del part.forward


def _checkpointed(part: nn.Module, forward: Callable[..., Any], *args: Any, **named: Any) -> Any:
    return checkpoint(forward, *args, use_reentrant=False, context_fn=partial(_contexts, part), **named)


def _contexts(part: nn.Module) -> tuple[AbstractContextManager[object], AbstractContextManager[object]]:
    """The contexts for the forward pass and for its recomputation."""
    return nullcontext(), own_statistics(part)


@contextmanager
def own_statistics(part: nn.Module) -> Iterator[None]:
    """In this context a pass writes to copies of the buffers."""
    before = [(own_buffers(module), dict(own_buffers(module))) for module in part.modules()]
    for buffers, kept in before:
        buffers.update({name: None if b is None else b.clone() for name, b in kept.items()})
    try:
        yield
    finally:
        for buffers, kept in before:
            buffers.update(kept)
