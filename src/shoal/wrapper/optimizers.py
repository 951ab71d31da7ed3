"""Maps the model's parameters to the loop's optimizers and parameter groups."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

from torch import distributed, nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from shoal.core.state.sharing import refuse_shared
from shoal.core.state.wrapped_blocks import wrapped_parameters
from shoal.errors import UserError

Places = dict[str, tuple[int, int]]
"""Parameter name → (optimizer index, parameter group index)."""

_PROXIES = frozenset({"AcceleratedOptimizer", "LightningOptimizer"})
"""Frameworks' stand-ins for an optimizer. A call of their ``step()`` need not be a step."""


def optimizers_of(given: Any) -> list[Optimizer]:
    """The wrapper's `optimizer` argument as a list, without frameworks' proxies.

    Raises:
        UserError: it is neither an optimizer nor a sequence of them.
    """
    found = [] if given is None else [given] if hasattr(given, "param_groups") else list(given)
    if not found or not all(hasattr(each, "param_groups") for each in found):
        hint = "create the optimizer first, and write DecentralizedDataParallel(model, optimizer, ...)"
        raise UserError("no optimizer: the second argument is the one whose step() the loop calls", hint=hint)
    return [_without_proxy(each) for each in found]


def _without_proxy(optimizer: Any) -> Optimizer:
    while _is_a(optimizer, _PROXIES):
        optimizer = optimizer.optimizer
    return optimizer


def _is_a(optimizer: object, names: Collection[str]) -> bool:
    """`isinstance` by class name, which needs no import."""
    return any(kind.__name__ in names for kind in type(optimizer).__mro__)


def parameters_of(optimizer: Optimizer) -> list[nn.Parameter]:
    return [p for group in optimizer.param_groups for p in group["params"]]


def layers_of(optimizer: Optimizer) -> list[Optimizer]:
    """`optimizer`, and the optimizers of the same parameters that it wraps, as Lookahead and SAM do."""
    layers, parameters = [optimizer], set(map(id, parameters_of(optimizer)))
    for layer in layers:
        for inner in vars(layer).values():
            is_new = isinstance(inner, Optimizer) and inner not in layers
            if is_new and set(map(id, parameters_of(inner))) == parameters:
                layers.append(inner)
    return layers


def refuse_sharded_state(optimizers: Sequence[Optimizer], *, averages_gradients: bool, island: Collection[int]) -> None:
    """Raise `UserError` for a ``ZeroRedundancyOptimizer`` that would lose gradients or parameters.

    Args:
        island: the ranks that always hold the same gradients.
    """
    for optimizer in optimizers:
        zero: Any = next((layer for layer in layers_of(optimizer) if _is_a(layer, {"ZeroRedundancyOptimizer"})), None)
        if zero is None:
            continue
        if zero.parameters_as_bucket_view:
            problem = "ZeroRedundancyOptimizer and the wrapper cannot both keep the parameters in their buckets"
            raise UserError(problem, key="parameters_as_bucket_view", value=True, hint="leave it out")
        ranks = distributed.get_process_group_ranks(zero.process_group)
        if not averages_gradients and len(ranks) > 1 and not set(ranks) <= set(island):
            raise UserError(
                "ZeroRedundancyOptimizer would update each shard with the gradients of one process only",
                key="optimizer",
                hint='use the plain optimizer, or mixing="all-reduce"',
            )


def places_of(module: nn.Module, optimizers: Sequence[Optimizer]) -> Places:
    """The places of the trainable parameters that no wrapper trains yet.

    An optimizer may also hold the parameters of other models, which have their own wrappers.
    """
    for name, tensor in [*module.named_parameters(), *module.named_buffers()]:
        if is_lazy(tensor):
            hint = "run one forward pass of the model before wrapping it"
            raise UserError(f"{name!r} has no shape yet: its layer takes it from the first input", hint=hint)
    names = {id(p): name for name, p in module.named_parameters()}
    found: Places = {}
    for n, optimizer in enumerate(optimizers):
        held = [(k, p) for k, group in enumerate(optimizer.param_groups) for p in group["params"]]
        if held and not any(id(p) in names for _, p in held):
            raise outside_the_model(optimizer, held[0][1])
        for k, p in held:
            name = names.get(id(p))
            if name is None or wrapped_parameters.get(p) == id(optimizer):
                continue
            if name in found:
                raise UserError(f"two optimizers hold parameter {name!r}", hint="give each parameter to one of them")
            if p in wrapped_parameters:
                hint = "leave it to one of the optimizers, or close() the other wrapper first"
                raise UserError(f"parameter {name!r} is trained by another DecentralizedDataParallel", hint=hint)
            if p.is_complex() and p.requires_grad:
                raise UserError(f"parameter {name!r} is complex", hint="train its real and imaginary parts")
            found[name] = (n, k)
    found = {name: place for name, place in found.items() if module.get_parameter(name).requires_grad}
    refuse_shared(module, found)
    return found


def outside_the_model(optimizer: Optimizer, p: nn.Parameter) -> UserError:
    return UserError(
        f"{type(optimizer).__name__} holds a parameter of shape {tuple(p.shape)} that is not in the model",
        hint="create the optimizer from this model's parameters, after model.to(...), or wrap that other model too",
    )


def refuse_other_optimizer(model: nn.Module, given: Sequence[Optimizer], stepped: Optimizer, *_: object) -> None:
    """A hook for the steps of all optimizers.

    Raises:
        UserError: the one that has `stepped` trains a parameter of `model` that no wrapper synchronises.
    """
    if stepped in given:
        return
    local = {id(p) for p in parameters_of(stepped) if p.grad is not None and p not in wrapped_parameters}
    for name, p in model.named_parameters() if local else ():
        if id(p) in local:
            problem = f"parameter {name!r} is trained by an optimizer that the wrapper was not given"
            hint = "pass all of the model's optimizers in a list, or move it into a module that is not wrapped"
            raise UserError(f"{problem} ({type(stepped).__name__}), so it would differ between processes", hint=hint)
