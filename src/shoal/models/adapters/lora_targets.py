"""Which layers get an adapter. One rule holds for every architecture:

* ``all-linear``, the default, is every linear layer but the head, the routers and the routed experts. Linear attention
  and shared experts are linear layers like any other.
* Routers and routed experts each have a setting that adds them.
* Any other target is the end of a path, and adds whatever has that name, however it is stored.
"""

from __future__ import annotations

import math
import re
import warnings
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any

from torch import nn

from shoal.errors import Notice, UserError
from shoal.models import heads
from shoal.models.layer_roles import Layer, Role, layers_of
from shoal.utils.text import count, names, plural

ALL_LINEAR = "all-linear"
_HALVES = (("gate_proj", "up_proj"), ("w1", "w3"))
_FUSED = "gate_up_proj"
_STORED_AS = {_FUSED: [name for pair in _HALVES for name in pair], "down_proj": ["w2"]}
"""A stack of experts → the names that its matrices have in checkpoints, which `peft` accepts too."""
_MOST_NAMES = 12


class Targets:
    """The layers of a model that has no adapters yet.

    Args:
        spared: paths of modules that get no adapters.
    """

    def __init__(self, model: nn.Module, spared: Sequence[str] = ()) -> None:
        inside = tuple(f"{path}." for path in spared)
        paths = [path for path, _ in model.named_modules() if path]
        self._spared = [path for path in paths if f"{path}.".startswith(inside)]
        self._modules = [path for path in paths if not f"{path}.".startswith(inside)]
        self._all_layers = layers_of(model)
        self._layers = [layer for layer in self._all_layers if not f"{layer.module}.".startswith(inside)]
        self._convolutions = heads.convolutions(model, spared)

    def has(self, role: Role) -> bool:
        return any(layer.role is role for layer in self._layers)

    def named(self, target: str) -> list[str]:
        """The paths of the modules and bare parameters that `target` stands for."""
        if target == ALL_LINEAR:
            return self._convolutions or self._with_role(Role.LINEAR)
        layers = [layer for layer in self._layers if any(matches(name, target) for name in _names_of(layer))]
        holders = {path for layer in layers for path in (layer.module, layer.owner)}
        others = [path for path in self._modules if matches(path, target) and path not in holders]
        return [*(layer.path for layer in layers), *others]

    def settings(
        self, targets: Sequence[str] | None, *, routers: bool, experts: bool, rank: int, alpha: float
    ) -> dict[str, Any]:
        """The arguments of ``peft.LoraConfig`` that say where adapters go. Targets that match nothing are reported.

        Raises:
            UserError: nothing would get an adapter.
        """
        found = {target: self.named(target) for target in targets or [ALL_LINEAR]}
        chosen = {path for paths in found.values() for path in paths}
        chosen.update(self._with_role(Role.ROUTER) if routers else ())
        chosen.update(self._with_role(Role.EXPERT) if experts else ())
        problem = f"no module matches {', '.join(repr(target) for target, paths in found.items() if not paths)}"
        if not chosen:
            raise UserError(problem, key="model.adapt.targets", value=targets, hint=self.hint())
        if targets and not all(found.values()):
            warnings.warn(f"model.adapt.targets: {problem}; {self.hint()}", Notice, stacklevel=3)
        settings = self.spelling(chosen)
        leaves = {target.rpartition(".")[2] for target in found}
        has_fused = any(matches(name, _FUSED) for name in settings["target_parameters"] or ())
        if has_fused and any(leaves.issuperset(pair) for pair in _HALVES):  # each half keeps its rank, as in `peft`
            pattern = f"experts\\.{re.escape(_FUSED)}"
            settings |= {"rank_pattern": {pattern: 2 * rank}, "alpha_pattern": {pattern: 2 * alpha}}
        return settings

    def spelling(self, chosen: Collection[str]) -> dict[str, Any]:
        """Short names by which `peft` finds exactly the `chosen` paths, now and when it loads the saved adapter.

        On loading, `peft` extends a module's name such as ``down_proj`` to the stacks of experts that share it.
        """
        bare = [layer for layer in self._all_layers if layer.parameter]
        parameters = {layer.path for layer in bare if layer.path in chosen}
        modules = {*chosen} - parameters
        other_modules = [path for path in self._modules if path not in modules]
        module_names = _shortest(modules, [*other_modules, *(name for layer in bare for name in _names_of(layer))])
        other_parameters = [layer.path for layer in self._all_layers if layer.path not in parameters]
        return {
            "target_modules": module_names,
            "target_parameters": _shortest(parameters, other_parameters, least=2) or None,
            "exclude_modules": [path for path in self._spared if not module_names.isdisjoint(_endings(path))] or None,
        }

    def hint(self) -> str:
        """The names that targets may have."""
        layers = (layer for layer in self._layers if layer.role is not Role.UNSUPPORTED)
        leaves = sorted({(layer.owner or layer.path).rpartition(".")[2] for layer in layers})
        return f"layers end with {names(leaves, 2 * _MOST_NAMES)}" if leaves else "name some of its modules"

    def describe(self, adapted: Collection[str], *, rank: int, whole: Sequence[str]) -> str:
        """One line on what has an adapter and what has none. `adapted` and `whole` are the paths of what is trained."""
        roles = {layer.path: layer.role for layer in self._layers}
        with_adapters = {roles.get(path, Role.LINEAR) for path in adapted}
        linear = [path for path in adapted if roles.get(path, Role.LINEAR) is Role.LINEAR]
        leaves = dict.fromkeys(path.rpartition(".")[2] for path in linear)
        parts = [f"{plural(len(linear), 'layer')} ({names(leaves, _MOST_NAMES)})"] if linear else []
        parts += [f"the {role.value}" for role in Role if role in with_adapters and role is not Role.LINEAR]
        without = [f"the {role.value}" for role in Role if self.has(role) and role not in with_adapters]
        if Role.LINEAR in with_adapters and (others := len({*self._with_role(Role.LINEAR)} - {*adapted})):
            without.insert(0, plural(others, "other linear layer"))
        text = f"adapters on {_listed(parts, 'and')}"
        if whole:
            text += f"; all weights of {names(whole)}"
        if without:
            text += f"; no adapters on {_listed(without, 'or')}"
        if self.has(Role.EXPERT) and Role.EXPERT not in with_adapters:
            shapes = [layer.shape for layer in self._layers if layer.role is Role.EXPERT]
            size = rank * sum(math.prod(shape[:-2]) * sum(shape[-2:]) for shape in shapes)
            text += f"; model.adapt.experts = true would add {count(size)} trained parameters"
        return text

    def _with_role(self, role: Role) -> list[str]:
        return [layer.path for layer in self._layers if layer.role is role]


def matches(path: str, target: str) -> bool:
    return f".{path}".endswith(f".{target}")


def _names_of(layer: Layer) -> list[str]:
    """The paths by which a target can name `layer`."""
    stored = [f"{layer.module}.{name}" for name in _STORED_AS.get(layer.parameter, ())]
    return [layer.path, layer.module, layer.owner, *stored]


def _endings(path: str) -> Iterator[str]:
    """``a.b.c`` → ``c``, ``b.c``, ``a.b.c``."""
    parts = path.split(".")
    return (".".join(parts[-length:]) for length in range(1, len(parts) + 1))


def _shortest(paths: Iterable[str], others: Iterable[str], least: int = 1) -> set[str]:
    """For each of the `paths`, its shortest ending of at least `least` parts that none of the `others` has."""
    taken = {ending for path in others for ending in _endings(path)}

    def is_free(ending: str) -> bool:
        return ending not in taken and ending.count(".") + 1 >= least and not ending.isdigit()

    return {next(filter(is_free, _endings(path)), path) for path in paths}


def _listed(parts: Sequence[str], conjunction: str) -> str:
    return f"{', '.join(parts[:-1])} {conjunction} {parts[-1]}" if len(parts) > 1 else "".join(parts)
