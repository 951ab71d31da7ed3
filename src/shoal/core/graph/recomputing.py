"""Forget what the repeated parts of a model make, and make it again on the way back, for models that are not cut.

Only their inputs are kept. A part draws the same random numbers again, and leaves its running statistics alone.

Source: Chen, Xu, Zhang and Guestrin, "Training Deep Nets with Sublinear Memory Cost", arXiv 1604.06174.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any

from torch import nn
from torch.utils.checkpoint import checkpoint

from shoal.core.graph.layers import repeated


@contextmanager
def recomputing(model: nn.Module) -> Iterator[None]:
    """For a forward pass of `model`."""
    parts = [part for part in repeated(model) if "forward" not in vars(part)]  # else somebody has put one there
    for part in parts:
        part.forward = partial(_forgetful, part, part.forward)
    try:
        yield
    finally:
        for part in parts:
            del part.forward


def _forgetful(part: nn.Module, forward: Callable[..., Any], *args: Any, **named: Any) -> Any:
    return checkpoint(forward, *args, use_reentrant=False, context_fn=partial(_twice, part), **named)


def _twice(part: nn.Module) -> tuple[AbstractContextManager[object], AbstractContextManager[object]]:
    """Entered for the pass, and for the one that is made again."""
    return nullcontext(), own_statistics(part)


@contextmanager
def own_statistics(part: nn.Module) -> Iterator[None]:
    """What a pass writes into buffers is a copy."""
    before = [(module._buffers, dict(module._buffers)) for module in part.modules()]
    for buffers, kept in before:
        buffers.update({name: None if b is None else b.clone() for name, b in kept.items()})
    try:
        yield
    finally:
        for buffers, kept in before:
            buffers.update(kept)
