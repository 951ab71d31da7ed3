"""Detect what ``torch.export`` would silently change in a model. Such a model is cut only between its modules."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from shoal.core.graph import fake_tensors
from shoal.core.graph.loss import Loss, total_and_weight
from shoal.core.graph.modules.boundaries import restored
from shoal.utils.torch_private import NormBase, custom_function_of, own_buffers

_STATE = (bool, int, float, Tensor)


@dataclass(frozen=True, slots=True)
class Deviation:
    """`cause` completes "the model …". If it is not in `training`, only evaluation would differ."""

    cause: str
    training: bool = True


def deviation(model: nn.Module, loss: Loss, batch: tuple[Tensor, ...]) -> Deviation | None:
    """How an exported graph would differ from `model`, found by two forward passes; None if it would not."""
    with restored(model), fake_tensors.mode_of(model):
        before = _state(model)
        with _Calls() as training, torch.enable_grad():
            total, _ = total_and_weight(loss, model, batch)
        after = _state(model)
        if (function := _own_backward(total)) is not None:
            return Deviation(f"has a custom backward pass ({function})")
        if training.calls["register_hook"]:
            return Deviation("registers hooks on its activations")
        for name, value in before.items():
            now = after.get(name)
            if now is not value and (isinstance(value, Tensor) or now != value):
                return Deviation(f"assigns {name} in its forward pass")
        norms = any(isinstance(module, NormBase) for module in model.modules())
        with _Calls() as evaluating, torch.enable_grad():  # as before, since fused losses look at that
            total_and_weight(loss, model.eval(), batch, gradient=False)
    differing = (training.calls - evaluating.calls) + (evaluating.calls - training.calls)
    names = sorted(name for name in differing if not (norms and name == "add_"))  # they count their batches
    return Deviation(f"computes differently in evaluation ({', '.join(names[:3])})", training=False) if names else None


def _state(model: nn.Module) -> dict[str, Any]:
    """Buffers, and attributes that are numbers or tensors. Exported graphs keep writes in place, but no assignments."""
    return {
        f"{path}.{name}".removeprefix("."): value
        for path, module in model.named_modules()
        for name, value in (*vars(module).items(), *own_buffers(module).items())
        if isinstance(value, _STATE)
    }


def _own_backward(total: Tensor) -> str | None:
    """The name of an ``autograd.Function`` behind `total`. Those with ``shoal_exact`` only save time or memory."""
    seen = set[Any]()
    pending = [total.grad_fn]
    while pending:
        node: Any = pending.pop()
        if node is None or node in seen:
            continue
        seen.add(node)
        function = custom_function_of(node)
        exact = getattr(function, "shoal_exact", False) or getattr(function, "__name__", "") == "CheckpointFunction"
        if function is not None and not exact:
            return function.__name__
        pending += [following for following, _ in node.next_functions]
    return None


class _Calls(TorchFunctionMode):
    """Counts the calls of torch's functions that return tensors, and of ``register_hook``."""

    def __init__(self) -> None:
        super().__init__()
        self.calls = Counter[str]()

    def __torch_function__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        out = func(*args, **(kwargs or {}))
        name = getattr(func, "__name__", "")
        if name == "register_hook" or (isinstance(out, Tensor) and name != "__get__"):
            self.calls[name] += 1
        return out
