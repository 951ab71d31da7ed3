"""Activation checkpointing of a model's repeated layers, for models that are not cut.

Only the layers' inputs are kept. Recomputation draws the same numbers from torch's generator, and leaves running
statistics and counters as they are.

Source: Chen, Xu, Zhang and Guestrin, "Training Deep Nets with Sublinear Memory Cost", arXiv 1604.06174.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any

from torch import nn
from torch.utils.checkpoint import checkpoint

from shoal.core.graph.layers import repeated
from shoal.devices.torch_private import own_buffers

Forward = Callable[..., Any]


class _Wrapper(partial[Any]):
    """A forward pass that `wrapping` has set."""


def can_wrap(module: nn.Module) -> bool:
    """Whether the forward pass of `module` is its own, or one that `wrapping` has set. Other code's is left alone."""
    return "forward" not in vars(module) or isinstance(module.forward, _Wrapper)


@contextmanager
def wrapping(modules: Iterable[nn.Module], wrap: Callable[[nn.Module, Forward], Forward]) -> Iterator[None]:
    """In this context ``wrap(module, forward)`` is the forward pass of each of `modules` for which `can_wrap` holds."""
    before = {module: vars(module).get("forward") for module in modules if can_wrap(module)}
    for module in before:
        module.forward = _Wrapper(wrap(module, module.forward))
    try:
        yield
    finally:
        for module, forward in before.items():
            if forward is None:
                del module.forward
            else:
                module.forward = forward


def recomputing(model: nn.Module, kept: Collection[nn.Module] = ()) -> AbstractContextManager[None]:
    """Checkpoint the repeated layers of `model`, except those that are `kept`, in a forward pass in this context."""
    parts = [part for part in repeated(model) if part not in kept]
    return wrapping(parts, checkpointed)


def checkpointed(part: nn.Module, forward: Forward) -> Forward:
    """`forward`, which runs `part`, with activation checkpointing."""
    return partial(_checkpointed, part, forward)


def _checkpointed(part: nn.Module, forward: Callable[..., Any], *args: Any, **named: Any) -> Any:
    return checkpoint(forward, *args, use_reentrant=False, context_fn=partial(_contexts, part), **named)


def _contexts(part: nn.Module) -> tuple[AbstractContextManager[object], AbstractContextManager[object]]:
    """The contexts for the forward pass and for its recomputation."""
    return nullcontext(), own_statistics(part)


@contextmanager
def own_statistics(part: nn.Module) -> Iterator[None]:
    """In this context a pass writes to copies of the buffers. Attributes that it assigns are restored afterwards."""
    modules = [*part.modules()]
    attributes = [(vars(module), dict(vars(module))) for module in modules]
    before = [(own_buffers(module), dict(own_buffers(module))) for module in modules]
    for buffers, kept in before:
        buffers.update({name: None if b is None else b.clone() for name, b in kept.items()})
    try:
        yield
    finally:
        for now, kept in (*before, *attributes):
            now.update(kept)
