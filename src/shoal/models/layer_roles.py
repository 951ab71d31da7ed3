"""The weight matrices of a model, each with its function in the model.

A role follows from how the modules are put together, and from the attribute names that checkpoints store. Class names
play no part: they differ between families, and between versions of transformers.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from typing import Any

from torch import nn

from shoal.models.frozen.compact import is_transposed

_STATE_SPACE = ("falcon_h1", "falcon_mamba", "mamba", "mamba2", "nemotron_h")
"""Their fused kernels read the weight of ``out_proj`` without calling it, so `peft` refuses to adapt it."""
_RENAMED = ".sconv.weight_proj"
"""Inkling 2 stores this layer as a bare tensor. `peft` renames its adapter likewise on loading, and then drops it."""
_CONVOLUTIONS = (nn.Conv1d, nn.ConvTranspose1d)
"""Their weights have three dimensions, like a stack of experts."""


class Role(Enum):
    """The values are plural nouns, for messages."""

    LINEAR = "linear layers"
    EMBEDDING = "embeddings"
    HEAD = "head"
    ROUTER = "routers"
    EXPERT = "routed experts"
    UNSUPPORTED = "layers that LoRA cannot wrap"


@dataclass(frozen=True, slots=True, kw_only=True)
class Layer:
    """A matrix, or a stack of matrices with one for each expert.

    Args:
        module: the path of the module that holds it.
        parameter: its name there, unless the module does nothing but apply it.
        owner: the path of the router or the experts that it is a part of.
    """

    role: Role
    module: str
    shape: tuple[int, ...]
    parameter: str = ""
    owner: str = ""

    @property
    def path(self) -> str:
        return _joined(self.module, self.parameter)


def layers_of(model: nn.Module) -> list[Layer]:
    """The linear layers, embeddings, routers and experts of a model without adapters, in the order of its modules."""
    is_published = hasattr(model, "can_generate")
    source: Any = model
    head = source.get_output_embeddings() if is_published else None
    is_state_space = is_published and source.config.model_type in _STATE_SPACE

    def role_of(path: str, module: nn.Module) -> Role:
        if module is head:
            return Role.HEAD
        if isinstance(module, nn.Embedding):
            return Role.EMBEDDING
        is_block_diagonal = hasattr(module, "n_groups")
        is_bypassed = is_state_space and path.endswith(".out_proj")
        is_renamed = is_published and path.endswith(_RENAMED)
        return Role.UNSUPPORTED if is_block_diagonal or is_bypassed or is_renamed else Role.LINEAR

    def walk(path: str, module: nn.Module) -> Iterator[Layer]:
        if _is_linear(module) or isinstance(module, nn.Embedding):
            yield Layer(role=role_of(path, module), module=path, shape=_shape(module))
        for name, child in module.named_children():
            yield from _mixture_part(_joined(path, name), child, module) or walk(_joined(path, name), child)

    first_paths = {path for path, _ in model.named_modules()}  # a shared module has several
    return [layer for layer in walk("", model) if layer.module in first_paths]


def _mixture_part(path: str, module: nn.Module, parent: nn.Module) -> list[Layer]:
    """The layers of `module` if it is a router or holds routed experts; else none."""
    name = path.rpartition(".")[2]
    if _is_router(name, module, parent):
        return list(_router_layers(path, module))
    has_router = hasattr(parent, "router") or hasattr(parent, "gate")
    if name == "experts" or (has_router and _stacks(module)):
        return list(_expert_layers(path, module, path)) or list(_concatenated_experts(path, module))
    return []


def _is_router(name: str, module: nn.Module, parent: nn.Module) -> bool:
    experts = getattr(parent, "experts", None)
    if "router" in name.split("_") or (name == "gate" and experts is not None):
        return True
    if hasattr(parent, "router") or hasattr(parent, "gate") or not isinstance(experts, nn.ModuleList | nn.ModuleDict):
        return False
    return isinstance(module, nn.Linear) and module.out_features == len(experts)  # one score for each expert


def _router_layers(owner: str, router: nn.Module) -> Iterator[Layer]:
    for path, module in router.named_modules(prefix=owner):
        if type(module) is nn.Linear:
            yield Layer(role=Role.ROUTER, module=path, shape=_shape(module), owner=owner)
        elif len(_shape(module)) == 2:  # its forward pass also selects the experts
            yield Layer(role=Role.ROUTER, module=path, shape=_shape(module), parameter="weight", owner=owner)


def _expert_layers(path: str, module: nn.Module, owner: str) -> Iterator[Layer]:
    """Of experts that are modules, or stacks of matrices."""
    if _is_linear(module):
        yield Layer(role=Role.EXPERT, module=path, shape=_shape(module), owner=owner)
        return
    for name in _stacks(module):
        yield Layer(role=Role.EXPERT, module=path, shape=_shape(module, name), parameter=name, owner=owner)
    for name, child in module.named_children():
        if name == "router":
            yield from _router_layers(_joined(path, name), child)
        else:
            yield from _expert_layers(_joined(path, name), child, owner)


def _concatenated_experts(owner: str, experts: nn.Module) -> Iterator[Layer]:
    """Of matrices that hold the rows of one expert after another."""
    for path, weight in experts.named_parameters(prefix=owner):
        if weight.ndim == 2:
            module, _, name = path.rpartition(".")
            yield Layer(role=Role.EXPERT, module=module, shape=tuple(weight.shape), parameter=name, owner=owner)


def _stacks(module: nn.Module) -> list[str]:
    """Names of the module's own parameters that have a matrix for each expert."""
    if isinstance(module, _CONVOLUTIONS):
        return []
    own = module.named_parameters(recurse=False)
    return [name for name, weight in own if weight.ndim == 3 and min(weight.shape[1:]) > 1]


def _is_linear(module: nn.Module) -> bool:
    return isinstance(module, nn.Linear) or is_transposed(module)


def _shape(module: nn.Module, name: str = "weight") -> tuple[int, ...]:
    return tuple(getattr(getattr(module, name, None), "shape", ()))


def _joined(path: str, name: str) -> str:
    return ".".join(part for part in (path, name) if part)
