"""Loading recipes."""

from __future__ import annotations

import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from shoal.errors import UserError
from shoal.utils import registry, schema, toml

FOLDER = Path(__file__).parent
ABOUT = "recipe"


@dataclass(frozen=True, slots=True, kw_only=True)
class Recipe:
    """The settings of a published system. `overrides` are in ``--set`` syntax: a table replaces the job's whole table,
    while a quoted key (``"model.factory"``) replaces only that key. `differences` says where Shoal departs from the
    paper."""

    name: str
    summary: str
    paper: str
    claim: str
    benchmark: str
    overrides: tuple[str, ...]
    differences: str = ""


def names() -> list[str]:
    """All recipes, sorted."""
    return sorted(_files())


def load(name: str) -> Recipe:
    """The recipe called `name`.

    Raises:
        UserError: there is no such recipe; suggests the closest name.
    """
    if name not in names():
        raise UserError("no such recipe", key="--recipe", value=name, hint=schema.nearest(name, names()))
    raw: dict[str, Any] = tomllib.loads(_files()[name].read_text(encoding="utf-8"))
    about = raw.pop(ABOUT)
    return Recipe(name=name, overrides=tuple(f"{table}={toml.inline(keys)}" for table, keys in raw.items()), **about)


def _files() -> dict[str, Path]:
    return {path.stem: path for path in (*FOLDER.glob("*.toml"), *registry.system_recipes())}
