"""Activation checkpointing of a model's repeated layers, for models that are not cut.

Only the layers' inputs are kept. Recomputation draws the same random numbers and does not update running statistics.

Source: Chen, Xu, Zhang and Guestrin, "Training Deep Nets with Sublinear Memory Cost", arXiv 1604.06174.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any

from torch import nn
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
