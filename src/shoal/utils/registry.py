"""Find a strategy by the name of its file, without importing it.

Every seam is a package whose public modules are its strategies: ``mixing/gossip.py`` is the mixing ``gossip``,
``topology/one_peer_exponential.py`` the topology ``one-peer-exponential``. The first line of the module's docstring
is what ``shoal list`` shows, read from the source so that ``--help`` and completion never import torch. A module
names what it hands out in ``strategy`` (a class or function), and may have an ``Options`` class beside it: a pydantic
model that forbids unknown keys and validates the strategy's own part of the job file.

A strategy of your own is used by writing ``package.module:name`` instead of a short name.
"""

from __future__ import annotations

import ast
import difflib
import importlib
import re
import warnings
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any

from pydantic import BaseModel, ConfigDict

from shoal.errors import Replaced, UserError

SEAMS: dict[str, str] = {
    "mixing": "how a block moves from x(t) to x(t+1)",
    "topology": "who talks to whom, with what weights",
    "optim": "the local optimizer that a mixing calls",
    "compress": "how to say it in fewer bytes",
    "schedule": "in which order a device works on micro-batches",
    "planners": "who does what",
    "memory": "where blocks and activations are between their uses",
    "transport": "how bytes really travel",
}
"""Seam → the question it answers. A seam is a package of this name under ``shoal``."""

REPLACED: dict[tuple[str, str], str] = {
    ("transport", "in-process"): "streams",
    ("transport", "torch-distributed"): "streams",
}
"""Seam and name of a strategy that is gone → the one that is used in its place."""


class Options(BaseModel):
    """What a strategy's own ``Options`` are made of: unknown keys are refused."""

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
"""A strategy where a key names it: ``"ring"``, or a table with its options, ``{"name": "base-k-plus-1", "k": 2}``."""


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


def current(seam: str, name: str) -> str:
    """`name`, or the one that is used in its place if that strategy is gone; then it says so."""
    instead = REPLACED.get((seam, name))
    if instead is not None:
        warnings.warn(f"{seam} {name!r} is gone; {instead!r} is used instead", Replaced, stacklevel=2)
    return instead or name


def load(seam: str, name: str) -> ModuleType:
    """Import the module of strategy `name` at `seam`, or the module of a ``package.module:attribute``.

    Raises:
        UserError: no such strategy; the message offers the nearest name.
    """
    name, known = current(seam, name), names(seam)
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
    """The class or function that strategy `name` at `seam` hands out."""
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
    """The schema of the options of strategy `name`; None for a ``package.module:name`` that takes what it is given."""
    return getattr(load(seam, name), "Options", None if ":" in name else NoOptions)


def options(seam: str, chosen: Chosen, *, context: Any = None) -> BaseModel | None:
    """The options in `chosen`, validated by its strategy; None if that takes what it is given.

    Args:
        context: `shoal.utils.units.FILE` for what a person has written, whose quantities need units.

    Raises:
        UserError: no such strategy.
        pydantic.ValidationError: it has no such option, or cannot use a value.
    """
    name, given = split(chosen)
    model = options_model(seam, name)
    return None if model is None else model.model_validate(given, context=context)


def _files(seam: str) -> Mapping[str, Path]:
    folder = Path(__file__).parents[1] / seam
    return _scan(folder, folder.stat().st_mtime_ns)


@cache  # a thousand virtual workers ask for the same few files
def _scan(folder: Path, changed_ns: int) -> Mapping[str, Path]:
    paths = sorted(p for p in folder.glob("*.py") if not p.name.startswith("_") and _is_strategy(p))
    return {path.stem.replace("_", "-"): path for path in paths}


def _is_strategy(path: Path) -> bool:
    """A strategy binds the name ``strategy`` at its top level; helpers beside it do not."""
    return re.search(r"^strategy(: \w+)? = ", path.read_text(encoding="utf-8"), re.MULTILINE) is not None


def _near(name: str, known: list[str]) -> str:
    near = difflib.get_close_matches(name, known, n=1)
    return f"did you mean {near[0]!r}?" if near else ""


def _summary(path: Path) -> str:
    doc = ast.get_docstring(ast.parse(path.read_text(encoding="utf-8"))) or ""
    return doc.split("\n", 1)[0].strip()
