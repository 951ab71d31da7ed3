"""Find a strategy by the name of its file, without importing it.

Each extension point (`KINDS`) is a package whose public modules are strategies: ``mixing/gossip.py`` is ``gossip``,
``topology/one_peer_exponential.py`` is ``one-peer-exponential``. ``shoal list`` shows the first line of the module's
docstring, which is read from the source so that ``--help`` and completion never import torch. The module binds its
class or function to ``strategy``. It may also define ``Options``, a pydantic model for its keys in the job file.

The folder of a published system may hold strategies of any kind, so each also binds ``kind``, as in
``kind = "mixing"``. This module is the only way into ``shoal.systems``, and works without that folder.

A custom strategy is named as ``package.module:name``.
"""

from __future__ import annotations

import ast
import difflib
import importlib
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any

from pydantic import BaseModel, ConfigDict

from shoal.errors import UserError

KINDS: dict[str, str] = {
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
WORKER_PARTS = "worker"
"""The kind of the executors and hooks that published systems add to a worker. No job names them."""
_STRATEGY = re.compile(r"^strategy(: \w+)? = ", re.MULTILINE)
_KIND = re.compile(r'^kind = "(\w+)"$', re.MULTILINE)


class Options(BaseModel):
    """Base class of a strategy's ``Options``; unknown keys are refused."""

    model_config = ConfigDict(extra="forbid", frozen=True)


class NoOptions(Options):
    """Options of a strategy that has none: every key is refused."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """One strategy as ``shoal list`` shows it."""

    kind: str
    name: str
    summary: str


Chosen = str | Mapping[str, Any]
"""A strategy as a job names it: ``"ring"``, or a table with its options, ``{"name": "base-k-plus-1", "k": 2}``."""


def split(chosen: Chosen) -> tuple[str, dict[str, Any]]:
    """The name and the options of `chosen`."""
    if isinstance(chosen, str):
        return chosen, {}
    return chosen["name"], {key: value for key, value in chosen.items() if key != "name"}


def names(kind: str) -> list[str]:
    """The names that can be written for `kind`, sorted."""
    return sorted(_files(kind))


def entries(kind: str) -> list[Entry]:
    """Every strategy at `kind` with the first line of its docstring, without importing any of them."""
    return [Entry(kind=kind, name=name, summary=_summary(path)) for name, path in _files(kind).items()]


def system_recipes() -> list[Path]:
    """The recipes in the folders of the published systems."""
    return [*(_package() / "systems").glob("*/*.toml")]


def constant(kind: str, name: str, attribute: str) -> Any:
    """The constant that the file of strategy `name` assigns to `attribute`, without importing it; None if there is no
    such file or assignment."""
    if (path := _files(kind).get(name)) is None:
        return None
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        match node:
            case ast.Assign(targets=[ast.Name(id=target)], value=ast.Constant(value=value)) if target == attribute:
                return value
            case _:
                pass
    return None


def load(kind: str, name: str) -> ModuleType:
    """Import the module of strategy `name` at `kind`, or the module of a ``package.module:attribute``.

    Raises:
        UserError: no such strategy; the message offers the nearest name.
    """
    known = names(kind)
    if name in known:
        module = _files(kind)[name].relative_to(_package()).with_suffix("")
        return importlib.import_module(".".join(("shoal", *module.parts)))
    if ":" in name:
        try:
            return importlib.import_module(name.partition(":")[0])
        except ImportError as error:
            raise UserError(f"cannot import this {kind} ({error})", key=kind, value=name) from error
    hint = _near(name, known) or f"write one of {', '.join(known)}"
    raise UserError(f"no such {kind}", key=kind, value=name, hint=hint)


def strategy(kind: str, name: str) -> Any:
    """The class or function of strategy `name`."""
    module = load(kind, name)
    if ":" in name and name not in names(kind):
        attribute = name.partition(":")[2]
        if not hasattr(module, attribute):
            raise UserError(
                f"no {attribute!r} in this module", key=kind, value=name, hint=_near(attribute, dir(module))
            )
        return getattr(module, attribute)
    return module.strategy


def options_model(kind: str, name: str) -> type[BaseModel] | None:
    """The option schema of strategy `name`; None for a ``package.module:name`` that has none."""
    return getattr(load(kind, name), "Options", None if ":" in name else NoOptions)


def options(kind: str, chosen: Chosen, *, context: Any = None) -> BaseModel | None:
    """The options in `chosen`, validated by its strategy; None if that has no schema.

    Args:
        context: `shoal.utils.units.FILE` for input from a file, whose quantities need units.

    Raises:
        UserError: no such strategy.
        pydantic.ValidationError: an unknown option or an invalid value.
    """
    name, given = split(chosen)
    model = options_model(kind, name)
    return None if model is None else model.model_validate(given, context=context)


@cache
def _package() -> Path:
    return Path(__file__).parents[1]


def _files(kind: str) -> Mapping[str, Path]:
    """Name → file, for the strategies of one kind, sorted by their files' names."""
    return _scan(_package(), kind)


@cache  # called by each of up to a thousand simulated workers
def _scan(package: Path, kind: str) -> Mapping[str, Path]:
    own = [path for path, text in _sources(package / kind, "*.py") if _STRATEGY.search(text)]
    published = [path for path, declared in _system_kinds(package).items() if declared == kind]
    return {path.stem.replace("_", "-"): path for path in sorted([*own, *published], key=lambda path: path.name)}


@cache
def _system_kinds(package: Path) -> Mapping[Path, str]:
    sources = _sources(package / "systems", "*/*.py")
    return {path: match[1] for path, text in sources if (match := _KIND.search(text))}


def _sources(folder: Path, pattern: str) -> Iterator[tuple[Path, str]]:
    """The public modules in `folder`, with their text."""
    for path in folder.glob(pattern):
        if not path.name.startswith("_"):
            yield path, path.read_text(encoding="utf-8")


def _near(name: str, known: list[str]) -> str:
    near = difflib.get_close_matches(name, known, n=1)
    return f"did you mean {near[0]!r}?" if near else ""


def _summary(path: Path) -> str:
    doc = ast.get_docstring(ast.parse(path.read_text(encoding="utf-8"))) or ""
    return doc.split("\n", 1)[0].strip()
