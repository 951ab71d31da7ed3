"""Group operators into the layers that a planner keeps together.

The layers are a model's repeated modules (transformer blocks, residual blocks) and their siblings. Operators outside
these (a residual sum, a tied output projection) form a layer of their own if they have FLOPs, and otherwise join the
previous one.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

from torch import nn

from shoal.core.graph.opgraph import Layer, Op, Value, grouped

LOSS = "loss"


def module_layers(model: nn.Module) -> tuple[str, ...]:
    """Paths of the modules that are layers, in the model's order."""
    paths: list[str] = []
    _open("", model, paths, root=True)
    return tuple(paths)


def repeated(model: nn.Module) -> list[nn.Module]:
    """The repeated parts of a model, in its order: transformer blocks, residual blocks."""
    if _repeated(model):
        return list(model.children())
    return [part for child in model.children() for part in repeated(child)]


def split_layers(
    ops: Sequence[Op], modules: Collection[str], together: Sequence[tuple[str, str]], *, outside: Collection[str]
) -> tuple[Layer, ...]:
    """Cut `ops` (in the order of execution) into layers.

    Args:
        modules: paths of the modules that are layers.
        together: pairs of operators that no cut may separate.
        outside: operators that the loss function calls, not the model.
    """
    runs: list[tuple[str, list[Op]]] = []
    for op in ops:
        if op.kind in ("placeholder", "variable"):
            continue
        name = LOSS if op.name in outside else _owner(op.module, modules)
        if runs and (name == runs[-1][0] or (not name and op.forward_flops == 0.0)):
            runs[-1][1].append(op)
        else:
            runs.append((name, [op]))
    runs = _join(runs, together)
    return grouped([(name or _busiest(members).name, members) for name, members in runs], ops)


def _open(path: str, module: nn.Module, paths: list[str], *, root: bool = False) -> None:
    children = [(f"{path}.{name}".removeprefix("."), child) for name, child in module.named_children()]
    if _repeated(module):
        paths += [name for name, _ in children]
    elif children and (root or _is_container(module) or any(_repeated(m) for m in module.modules())):
        for name, child in children:
            _open(name, child, paths)
    else:
        paths.append(path)


def _is_container(module: nn.Module) -> bool:
    return isinstance(module, nn.Sequential | nn.ModuleList | nn.ModuleDict)


def _repeated(module: nn.Module) -> bool:
    """Whether it is a container of two or more modules with submodules: of one class, or a hybrid's blocks."""
    children = list(module.children())
    alike = len(children) > 1 and (len(set(map(type, children))) == 1 or all(map(_is_block, children)))
    return _is_container(module) and alike and next(children[0].children(), None) is not None


def _is_block(module: nn.Module) -> bool:
    """Whether it is a block of a Hugging Face model."""
    return type(module).__module__.startswith("transformers.") and type(module).__name__.endswith("Layer")


def _owner(path: str, modules: Collection[str]) -> str:
    while path and path not in modules:
        path = path.rpartition(".")[0]
    return path


def _join(runs: list[tuple[str, list[Op]]], together: Sequence[tuple[str, str]]) -> list[tuple[str, list[Op]]]:
    """Merge the runs between any two operators that must stay together."""
    place = {op.name: k for k, (_, ops) in enumerate(runs) for op in ops}
    follows: set[int] = set()  # runs that belong to the one before
    for a, b in together:
        if a in place and b in place:
            low, high = sorted((place[a], place[b]))
            follows.update(range(low + 1, high + 1))
    out: list[tuple[str, list[Op]]] = []
    for k, (name, ops) in enumerate(runs):
        if k in follows:
            out[-1][1].extend(ops)
        else:
            out.append((name, list(ops)))
    return out


def _busiest(ops: Sequence[Op]) -> Op:
    return max(ops, key=lambda op: op.forward_flops)


def held_by(parameters: Sequence[nn.Parameter]) -> dict[str, Any]:
    """The fields of an `Op` that describe its own parameters."""
    trained = [p for p in parameters if p.requires_grad]
    return {
        "parameter_numel": sum(p.numel() for p in parameters),
        "parameter_bytes": sum(p.nbytes for p in parameters),
        "trainable_numel": sum(p.numel() for p in trained),
        "largest_bytes": max((p.nbytes for p in trained), default=0),
    }


def variable_of(name: str, p: nn.Parameter) -> Op:
    """The operator that stands for a parameter that several others use."""
    dtype = str(p.dtype).removeprefix("torch.")
    value = Value(per_sample=0.0, fixed=float(p.numel()), dtype=dtype, gradient=p.requires_grad, per_step=True)
    module = name.rpartition(".")[0]
    return Op(name=name, kind="variable", module=module, value=value, parameters=(name,), **held_by([p]))
