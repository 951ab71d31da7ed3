"""Maps the model's parameters to the loop's optimizers and parameter groups."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from shoal.core.state.lending import lent
from shoal.core.state.sharing import refuse_shared
from shoal.errors import UserError


def places_of(module: nn.Module, optimizers: Sequence[torch.optim.Optimizer]) -> dict[str, tuple[int, int]]:
    """Parameter name → (optimizer index, parameter group index)."""
    for name, tensor in [*module.named_parameters(), *module.named_buffers()]:
        if is_lazy(tensor):
            hint = "run one forward pass of the model before wrapping it"
            raise UserError(f"{name!r} has no shape yet: its layer takes it from the first input", hint=hint)
    names = {id(p): name for name, p in module.named_parameters()}
    found: dict[str, tuple[int, int]] = {}
    if not optimizers:
        raise UserError("no optimizer", hint="pass the optimizer whose step() the loop calls")
    for n, optimizer in enumerate(optimizers):
        for k, p in ((k, p) for k, group in enumerate(optimizer.param_groups) for p in group["params"]):
            name = names.get(id(p))
            if name is None:
                raise UserError(
                    f"{type(optimizer).__name__} holds a parameter of shape {tuple(p.shape)} that is not in the model",
                    hint="create the optimizer from this model's parameters, after model.to(...)",
                )
            if name in found:
                raise UserError(f"two optimizers hold parameter {name!r}", hint="give each parameter to one of them")
            if p in lent:
                hint = "leave it to one of the optimizers, or close() the other wrapper first"
                raise UserError(f"parameter {name!r} is trained by another DecentralizedDataParallel", hint=hint)
            if p.is_complex() and p.requires_grad:
                raise UserError(f"parameter {name!r} is complex", hint="train its real and imaginary parts")
            found[name] = (n, k)
    if not any(p.requires_grad for optimizer in optimizers for p in parameters_of(optimizer)):
        raise UserError("no parameter to train: all the optimizer's parameters are frozen", hint="unfreeze some first")
    refuse_shared(module, {name for name in found if module.get_parameter(name).requires_grad})
    return found


def parameters_of(optimizer: torch.optim.Optimizer) -> list[nn.Parameter]:
    return [p for group in optimizer.param_groups for p in group["params"]]
