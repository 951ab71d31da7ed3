"""Opaque operators: a whole module or a loss function, run unchanged.

Parameters and buffers are arguments, so that many workers can share one operator. Every call copies the module's
structure around the given tensors (tens of microseconds per submodule). Swapping them in temporarily would not work,
because ``torch.utils.checkpoint`` reruns parts of the module in the backward pass.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any

import torch
from torch import Tensor, nn

from shoal.core.graph.loss import Loss, total_and_weight
from shoal.core.graph.operators.export import weight_tensor
from shoal.errors import UserError
from shoal.tensors.copies import deep_copy


class Opaque(ABC):
    """The target of a node in a captured graph, with the ``__name__`` that such targets need."""

    seeded = ""
    """The name that seeds its random numbers; empty: its node's name."""

    def __init__(self, name: str) -> None:
        self.__name__ = self.__qualname__ = name

    def __str__(self) -> str:
        return self.__name__

    @abstractmethod
    def __call__(self, *args: Any, training: bool = True) -> Any: ...


class WholeModule(Opaque):
    """Called with the module's inputs, then its parameters, then its buffers; gives a tensor or several.

    Args:
        module: not kept; only its structure is.
        keywords: names of the inputs; None for one that is given by position.
    """

    def __init__(self, path: str, module: nn.Module, keywords: tuple[str | None, ...] = (None,)) -> None:
        super().__init__(type(module).__name__)
        self._path = path
        self._keywords = keywords
        self.parameters = tuple(name for name, _ in module.named_parameters())
        self.buffers = tuple(name for name, _ in module.named_buffers())
        self._structure = _structure(module)
        self._evaluating = _structure(module).eval()

    def __call__(self, *args: Any, training: bool = True) -> Any:
        count = len(self._keywords)
        values = [x.clone() if x.is_leaf else x for x in args[:count]]  # it may write in place what others still need
        parameters = dict(zip(self.parameters, args[count:], strict=False))
        buffers = dict(zip(self.buffers, args[count + len(parameters) :], strict=True))
        if not training:
            buffers = {name: b.clone() for name, b in buffers.items()}
        module = _filled(self._structure if training else self._evaluating, {**parameters, **buffers})
        named = {key: x for key, x in zip(self._keywords, values, strict=True) if key is not None}
        out = module(*(x for key, x in zip(self._keywords, values, strict=True) if key is None), **named)
        tensors = out if isinstance(out, tuple | list) else (out,)
        for place, x in enumerate(tensors):
            if not isinstance(x, Tensor):
                where = f" in place {place}" if tensors is out else ""
                raise UserError(
                    f"module {self._path} returns {type(x).__name__} instead of a tensor{where}",
                    key="plan.layers",
                    hint="name modules that return a tensor, or a tuple of tensors for the next one to take",
                )
        with torch.no_grad():
            for name, buffer in buffers.items():
                if (now := module.get_buffer(name)) is not buffer:  # it was assigned, not written
                    buffer.copy_(now)
        return out


class WholeLoss(Opaque):
    """Called with the model's output and the batch; gives (summed loss, number of targets).

    Args:
        outputs: tensors in the tuple that the model gives; None if it gives one tensor.
    """

    def __init__(self, loss: Loss, outputs: int | None = None) -> None:
        super().__init__("loss")
        self._loss = loss
        self._outputs = outputs

    def __call__(self, *args: Any, training: bool = True) -> Any:
        count = self._outputs
        output, batch = (args[0], args[1:]) if count is None else (args[:count], args[count:])
        trained = torch.is_grad_enabled() and any(x.requires_grad for x in args)
        total, weight = total_and_weight(self._loss, _Given(output), batch, gradient=trained)
        return total, weight_tensor(weight)


class _Given(nn.Module):
    """Stands for a model whose output is known."""

    def __init__(self, output: Tensor | tuple[Tensor, ...]) -> None:
        super().__init__()
        self._output = output

    def forward(self, *_: Any, **__: Any) -> Tensor | tuple[Tensor, ...]:
        return self._output


def _structure(module: nn.Module) -> nn.Module:
    """A copy with parameters and buffers that have no memory."""
    tensors = [*module.parameters(), *module.buffers()]
    empty = [torch.empty_like(t, device="meta").requires_grad_(t.requires_grad) for t in tensors]
    memo: dict[int, Any] = {
        id(t): nn.Parameter(e, requires_grad=t.requires_grad) if isinstance(t, nn.Parameter) else e
        for t, e in zip(tensors, empty, strict=True)
    }
    return deep_copy(module, memo)


def _filled(structure: nn.Module, tensors: dict[str, Tensor]) -> nn.Module:
    """A copy with these parameters and buffers."""
    empty = {**dict(structure.named_parameters()), **dict(structure.named_buffers())}
    return deep_copy(structure, {id(empty[name]): t for name, t in tensors.items()})
