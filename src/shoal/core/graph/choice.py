"""Choose between a model's operator graph and its module graph.

A model that ``torch.export`` would silently change is cut only between its modules.
"""

from __future__ import annotations

import math
import warnings
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from shoal.core.graph import fake_tensors
from shoal.core.graph.loss import Loss, total_and_weight
from shoal.core.graph.modules import boundaries
from shoal.core.graph.modules.boundaries import restored
from shoal.core.graph.modules.deep import traced_quickly
from shoal.core.graph.modules.module_graph import ModuleGraph, module_graph
from shoal.core.graph.operators.capture import Captured, capture
from shoal.devices.torch_private import NormBase, custom_function_of, own_buffers
from shoal.errors import Notice, UserError
from shoal.models.losses import ReferenceLoss
from shoal.utils.randomness import other_generator_states

Graph = Captured | ModuleGraph
Preference = Literal["modules", "any", "operators", "only modules", "only operators"]
"""``"any"`` prefers the finer operator graph, and falls back to the module graph without a notice."""

_WHOLE = 'train it whole: plan.name = "data-parallel"'
_STATE = (bool, int, float, Tensor)


def graph_of(
    model: nn.Module,
    loss: Loss,
    batch: tuple[Tensor, ...],
    *,
    prefer: Preference,
    autocast: bool = False,
    in_a_row: Sequence[str] | None = None,
    most_flops: float = math.inf,
) -> Graph:
    """The preferred graph, unless it would train differently from the model. Except for ``"only operators"``, it
    includes the cuts at which stages can run the model's own modules.

    Args:
        batch: at least two samples, with real values.
        in_a_row: as for `capture`.
        most_flops: as for `boundaries.trace`.

    Raises:
        UserError: no graph reproduces the model; names the cause.
    """
    if isinstance(loss, ReferenceLoss):
        if in_a_row is not None or prefer == "only operators":
            key = "plan.execution" if in_a_row is None else "plan.layers"
            raise UserError(f"{loss.name} runs the model's own modules in each stage", key=key, hint="leave it out")
        trace = partial(boundaries.trace, model, loss.against, batch, autocast=autocast, most_flops=most_flops)
        return module_graph(_with_reference(traced_quickly(model, trace)), model)
    like = fake_tensors.like(batch, model)
    if in_a_row is not None:
        return capture(model, loss, like, autocast=autocast, in_a_row=in_a_row)
    if hasattr(loss, "apart"):
        captured = capture(model, loss, like, autocast=autocast)
        _warn_of_local_deviation(model, loss, like)
        return captured
    traced = None
    if prefer != "only operators":
        trace = partial(boundaries.trace, model, loss, batch, autocast=autocast, most_flops=most_flops)
        traced = traced_quickly(model, trace)
    modules = None if traced is None else module_graph(traced, model)
    if modules is not None and len(modules.graph.layers) < 2:
        modules = None
    if modules is not None and prefer in ("modules", "only modules"):
        return modules
    if prefer == "only modules":
        problem = "between any two of the model's layers, more is passed on than the arguments of the next one"
        raise UserError(problem, key="plan.execution", value="modules", hint=f"leave it out, or {_WHOLE}")
    try:
        _check_fidelity(model, loss, like, lenient=prefer == "only operators")
        captured = capture(model, loss, like, autocast=autocast)
    except Exception as error:
        if modules is None:
            raise
        if prefer == "operators":
            why = error.problem if isinstance(error, UserError) else f"it cannot be captured ({type(error).__name__})"
            warnings.warn(f"the model is cut between its layers only: {why}", Notice, stacklevel=2)
        return modules
    return captured if traced is None else replace(captured, graph=replace(captured.graph, cuts=traced.cuts))


def _with_reference(traced: boundaries.Traced) -> boundaries.Traced:
    """Add a second forward pass, whose activations cross each cut without a gradient."""
    crossing = tuple((*cut, *(replace(argument, gradient=False) for argument in cut)) for cut in traced.crossing)
    sections = tuple(tuple(replace(s, forward_flops=2 * s.forward_flops) for s in part) for part in traced.sections)
    return replace(traced, crossing=crossing, sections=sections)


def _check_fidelity(model: nn.Module, loss: Loss, batch: tuple[Tensor, ...], *, lenient: bool) -> None:
    """Refuse a model that export would change. If `lenient` (the job asks for the operator graph), a difference only in
    evaluation is just a notice."""
    difference: Deviation | None = None
    with suppress(RuntimeError):  # it branches on fake values; the capture will report where
        difference = _deviation(model, loss, batch)
    if difference is None:
        return
    problem = f"the model {difference.cause}, which an operator graph would not reproduce"
    if lenient and not difference.training:
        warnings.warn(f"held-out losses are those of training mode: {problem}", Notice, stacklevel=2)
    elif lenient:
        raise UserError(problem, key="plan.execution", value="graph", hint='write "auto"')
    else:
        hint = f'name the modules that it applies in sequence: plan.layers = ["embed", "blocks.*", "head"], or {_WHOLE}'
        raise UserError(problem, key="model.factory", hint=hint)


def _warn_of_local_deviation(model: nn.Module, loss: Loss, batch: tuple[Tensor, ...]) -> None:
    """Stages with local losses cannot run the model's own modules instead of a graph."""
    with suppress(RuntimeError):  # as in `_check_fidelity`
        if difference := _deviation(model, loss, batch):
            problem = f"the model {difference.cause}, which stages with local losses do not reproduce"
            warnings.warn(f"{problem}; leave out model.local, or train data parallel", Notice, stacklevel=2)


@dataclass(frozen=True, slots=True)
class Deviation:
    """`cause` completes "the model …". If it is not in `training`, only evaluation would differ."""

    cause: str
    training: bool = True


def _deviation(model: nn.Module, loss: Loss, batch: tuple[Tensor, ...]) -> Deviation | None:
    """How an exported graph would differ from `model`, found by two forward passes; None if it would not."""
    with restored(model), fake_tensors.mode_of(model):
        before = _state(model)
        generators = other_generator_states(model)
        with _Calls() as training, torch.enable_grad():
            total, _ = total_and_weight(loss, model, batch)
        after = _state(model)
        if (function := _own_backward(total)) is not None:
            return Deviation(f"has a custom backward pass ({function})")
        if other_generator_states(model) != generators:  # a graph would keep the numbers of its capture
            return Deviation("draws random numbers that are not from torch's default generator")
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
