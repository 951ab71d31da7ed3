"""Import paths of earlier releases, such as ``shoal.state``, which give the same module objects as today's paths.

``shoal/__init__.py`` calls `install`; no other source file uses this module or an old path. Nothing is imported until a
program asks for an old path, so ``shoal --help`` loads no torch.
"""

from __future__ import annotations

import importlib
import importlib.util
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType

_GROUPED = {
    "utils": "cgroups copies files finite gpu imports intervals registry schema slices tensors text toml trace units",
    "core": "costs durations graph network plan state streaming world",
    "runtime": "experts flows worker worlds",
    "simulation": "lab",
    "analysis": "doctor explain predict probe profiled report",
    "job": "recipes",
    "transport": "peering",
}
MOVED = {name: f"{package}.{name}" for package, names in _GROUPED.items() for name in names.split()} | {
    "coded": "core.encoded",
    "core.graph.cuts": "core.graph.operators.cuts",
    "graph.cuts": "core.graph.operators.cuts",
    "ingredients": "core.loading",
    "integrations.notebook": "api",
    "launch": "runtime.processes",
    "plain": "utils.deserialize",
    "rehearse": "simulation.jobs",
    "settle": "core.decisions",
    "turns": "core.priority_scheduler",
    "worlds.faults": "simulation.virtual.faults",
    "worlds.simulation": "simulation.virtual.simulation",
    "worlds.virtual": "simulation.virtual.world",
}
"""Old path → current path, both below ``shoal``. Submodules move with their package."""


def current_name(name: str) -> str | None:
    """The current path of a module that has moved; None for any other name."""
    top, *parts = name.split(".")
    for length in range(len(parts) if top == "shoal" else 0, 0, -1):
        if moved := MOVED.get(".".join(parts[:length])):
            return ".".join([top, moved, *parts[length:]])
    return None


class _Aliases:
    """An import finder and loader for the old paths."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        current = current_name(name)
        found = importlib.util.find_spec(current) if current else None
        if found is None:
            return None
        spec = ModuleSpec(name, self, origin=found.origin, loader_state=found)  # pyright: ignore[reportArgumentType]
        spec.submodule_search_locations = found.submodule_search_locations
        return spec

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        """Replace the empty module, so that each class exists once under both paths."""
        assert module.__spec__ is not None
        current = module.__spec__.loader_state.name
        importlib.import_module(current)
        # Loaded submodules too: importing one would bind it in its package, over a function of the same name.
        for name, loaded in list(sys.modules.items()):
            if f"{name}.".startswith(f"{current}."):
                sys.modules[module.__name__ + name.removeprefix(current)] = loaded


def install() -> None:
    """Make the old paths importable."""
    if not any(isinstance(finder, _Aliases) for finder in sys.meta_path):
        sys.meta_path.insert(0, _Aliases())
