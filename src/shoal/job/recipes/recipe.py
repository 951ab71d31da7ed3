"""Reading recipes."""

from __future__ import annotations

import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from shoal.errors import UserError
from shoal.utils import schema, toml

FOLDER = Path(__file__).parent
ABOUT = "recipe"


@dataclass(frozen=True, slots=True, kw_only=True)
class Recipe:
    """A published system. `overrides` are texts as ``--set`` takes them, one per table of a job, which is replaced, or
    per quoted key (``"model.factory"``), beside which the job keeps its own."""

    name: str
    summary: str
    paper: str
    claim: str
    benchmark: str
    overrides: tuple[str, ...]


def names() -> list[str]:
    """All recipes, sorted."""
    return sorted(path.stem for path in FOLDER.glob("*.toml"))


def load(name: str) -> Recipe:
    """The recipe called `name`.

    Raises:
        UserError: there is none; offers the nearest.
    """
    if name not in names():
        raise UserError("no such recipe", key="--recipe", value=name, hint=schema.nearest(name, names()))
    raw: dict[str, Any] = tomllib.loads((FOLDER / f"{name}.toml").read_text(encoding="utf-8"))
    about = raw.pop(ABOUT)
    return Recipe(name=name, overrides=tuple(f"{table}={toml.inline(keys)}" for table, keys in raw.items()), **about)
