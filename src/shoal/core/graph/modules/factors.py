"""The sufficient factors of linear layers in a model that runs its own code.

The gradient of a linear layer's weight is the product of its output gradient and its input. Hooks record both.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from shoal.core.graph import fake_tensors
from shoal.core.graph.loss import Loss, total_and_weight
from shoal.core.graph.opgraph import LinearMap
from shoal.models.frozen.compact import is_transposed
from shoal.tensors.copies import unchanged

Note = Callable[[Tensor, Tensor], None]
"""Takes the factors x [..., columns] and g [..., rows] of the gradient ``gᵀ x`` of a weight [rows, columns]."""


def linear_layers(model: nn.Module) -> list[Any]:
    """The plain linear layers of `model`, including the transposed ones of GPT-2."""
    return [module for module in model.modules() if type(module).forward is nn.Linear.forward or is_transposed(module)]


@contextmanager
def recording(model: nn.Module, notes: Mapping[int, Note]) -> Iterator[None]:
    """Forward passes in this context report their factors during their backward passes.

    Args:
        notes: ``id`` of a weight → where its factors go.
    """
    layers = [layer for layer in linear_layers(model) if id(layer.weight) in notes] if notes else []
    with ExitStack() as hooks:
        for layer in layers:
            hooks.enter_context(layer.register_forward_hook(partial(_record, notes[id(layer.weight)]), prepend=True))
        yield


def _record(note: Note, layer: nn.Module, args: tuple[Tensor, ...], output: Tensor) -> Tensor | None:
    if not args or not output.requires_grad:
        return None
    x = args[0].detach()
    output.register_hook((lambda g: note(g, x)) if is_transposed(layer) else partial(note, x))
    return output.clone()  # it may be a view, which loses its hooks when it is written in place


def linear_maps(model: nn.Module, loss: Loss, batch: tuple[Tensor, ...], op: str) -> list[LinearMap]:
    """The trainable linear layers whose weights nothing else uses in a forward pass over `batch`.

    Args:
        op: the name of the operator that stands for the whole model.
    """
    calls = Counter[int]()
    rows = Counter[int]()

    def count(layer: Any, args: tuple[Tensor, ...], output: Tensor) -> None:
        if args:
            calls[id(layer.weight)] += 1
            rows[id(layer.weight)] += output.numel() // max(1, output.shape[-1])

    fake = fake_tensors.has_fake_parameters(model)
    with ExitStack() as hooks, torch.random.fork_rng(devices=[]):
        for layer in linear_layers(model):
            if layer.weight.requires_grad:
                hooks.enter_context(layer.register_forward_hook(count))
        with fake_tensors.mode_of(model), nullcontext() if fake else unchanged(model):
            uses = _uses(total_and_weight(loss, model, fake_tensors.like(batch, model))[0])
    return [
        LinearMap(
            op=op,
            layer=0,
            weight=name,
            reads=name,
            rows=-(-rows[id(weight)] // len(batch[0])),
            inputs=weight.shape[1],
            outputs=weight.shape[0],
            item_bytes=weight.element_size(),
        )
        for name, weight in model.named_parameters()
        if 0 < calls[id(weight)] == uses[id(weight)]
    ]


def _uses(total: Tensor) -> Counter[int]:
    """``id`` of a parameter → the number of operators that contribute to its gradient of `total`."""
    uses = Counter[int]()
    seen = set[Any]()
    waiting: list[Any] = [] if total.grad_fn is None else [total.grad_fn]
    while waiting:
        for node, _ in waiting.pop().next_functions:
            if hasattr(node, "variable"):
                uses[id(node.variable)] += 1
            elif node is not None and node not in seen:
                seen.add(node)
                waiting.append(node)
    return uses
