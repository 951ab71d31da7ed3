"""Find a strategy by the name of its file, without importing it.

Each extension point (`SEAMS`) is a package whose public modules are strategies: ``mixing/gossip.py`` is ``gossip``,
``topology/one_peer_exponential.py`` is ``one-peer-exponential``. ``shoal list`` shows the first line of the module's
docstring, which is read from the source so that ``--help`` and completion never import torch. The module binds its
class or function to ``strategy``. It may also define ``Options``, a pydantic model for its keys in the job file.

A custom strategy is named as ``package.module:name``.
"""

from __future__ import annotations

import ast
import difflib
import importlib
import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any

from pydantic import BaseModel, ConfigDict

from shoal.errors import UserError

SEAMS: dict[str, str] = {
    "tasks": "what the model learns: its data, head, loss and metrics",
    "mixing": "the synchronisation algorithm that keeps model replicas in agreement",
    "topology": "which workers average with each other, and with what weights",
    "optim": "the local optimizer",
    "compress": "how gradients, parameters and activations are compressed",
    "schedule": "the order of micro-batches in a pipeline",
    "planners": "how the model and the batch are divided among devices",
    "memory": "where parameters, optimizer state and activations are offloaded",
    "transport": "the network protocol between workers",
}
"""Extension point (a package under ``shoal``) → its description for users."""


class Options(BaseModel):
    """Base class of a strategy's ``Options``; unknown keys are refused."""

    model_config = ConfigDict(extra="forbid", frozen=True)


class NoOptions(Options):
    """Options of a strategy that has none: every key is refused."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """One strategy as ``shoal list`` shows it."""

    seam: str
    name: str
    summary: str


Chosen = str | Mapping[str, Any]
"""A strategy as a job names it: ``"ring"``, or a table with its options, ``{"name": "base-k-plus-1", "k": 2}``."""


def split(chosen: Chosen) -> tuple[str, dict[str, Any]]:
    """The name and the options of `chosen`."""
    if isinstance(chosen, str):
        return chosen, {}
    return chosen["name"], {key: value for key, value in chosen.items() if key != "name"}


def names(seam: str) -> list[str]:
    """The names that can be written for `seam`, sorted."""
    return sorted(_files(seam))


def entries(seam: str) -> list[Entry]:
    """Every strategy at `seam` with the first line of its docstring, without importing any of them."""
    return [Entry(seam=seam, name=name, summary=_summary(path)) for name, path in _files(seam).items()]


def constant(seam: str, name: str, attribute: str) -> Any:
    """The constant that the file of strategy `name` assigns to `attribute`, without importing it; None if there is no
    such file or assignment."""
    if (path := _files(seam).get(name)) is None:
        return None
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        match node:
            case ast.Assign(targets=[ast.Name(id=target)], value=ast.Constant(value=value)) if target == attribute:
                return value
            case _:
                pass
    return None


def load(seam: str, name: str) -> ModuleType:
    """Import the module of strategy `name` at `seam`, or the module of a ``package.module:attribute``.

    Raises:
        UserError: no such strategy; the message offers the nearest name.
    """
    known = names(seam)
    if name in known:
        return importlib.import_module(f"shoal.{seam}.{name.replace('-', '_')}")
    if ":" in name:
        try:
            return importlib.import_module(name.partition(":")[0])
        except ImportError as error:
            raise UserError(f"cannot import this {seam} ({error})", key=seam, value=name) from error
    hint = _near(name, known) or f"write one of {', '.join(known)}"
    raise UserError(f"no such {seam}", key=f"{seam}", value=name, hint=hint)


def strategy(seam: str, name: str) -> Any:
    """The class or function of strategy `name`."""
    module = load(seam, name)
    if ":" in name and name not in names(seam):
        attribute = name.partition(":")[2]
        if not hasattr(module, attribute):
            raise UserError(
                f"no {attribute!r} in this module", key=seam, value=name, hint=_near(attribute, dir(module))
            )
        return getattr(module, attribute)
    return module.strategy


def options_model(seam: str, name: str) -> type[BaseModel] | None:
    """The option schema of strategy `name`; None for a ``package.module:name`` that has none."""
    return getattr(load(seam, name), "Options", None if ":" in name else NoOptions)


def options(seam: str, chosen: Chosen, *, context: Any = None) -> BaseModel | None:
    """The options in `chosen`, validated by its strategy; None if that has no schema.

    Args:
        context: `shoal.utils.units.FILE` for input from a file, whose quantities need units.

    Raises:
        UserError: no such strategy.
        pydantic.ValidationError: an unknown option or an invalid value.
    """
    name, given = split(chosen)
    model = options_model(seam, name)
    return None if model is None else model.model_validate(given, context=context)


def _files(seam: str) -> Mapping[str, Path]:
    folder = Path(__file__).parents[1] / seam
    return _scan(folder, folder.stat().st_mtime_ns)


@cache  # called by each of up to a thousand simulated workers
def _scan(folder: Path, changed_ns: int) -> Mapping[str, Path]:
    paths = sorted(p for p in folder.glob("*.py") if not p.name.startswith("_") and _is_strategy(p))
    return {path.stem.replace("_", "-"): path for path in paths}


def _is_strategy(path: Path) -> bool:
    """A strategy module binds the name ``strategy`` at its top level; helper modules do not."""
    return re.search(r"^strategy(: \w+)? = ", path.read_text(encoding="utf-8"), re.MULTILINE) is not None


def _near(name: str, known: list[str]) -> str:
    near = difflib.get_close_matches(name, known, n=1)
    return f"did you mean {near[0]!r}?" if near else ""


def _summary(path: Path) -> str:
    doc = ast.get_docstring(ast.parse(path.read_text(encoding="utf-8"))) or ""
    return doc.split("\n", 1)[0].strip()
