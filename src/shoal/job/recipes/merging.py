"""What becomes of the keys of a job file under a recipe.

A recipe's table replaces the job's. The learning rate and the clipping belong to the model rather than to the method,
so they are kept: the rate if it means the same to both optimizers.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from shoal.job.recipes.recipe import Recipe, load, names
from shoal.job.tables import Optim
from shoal.utils import toml
from shoal.utils.files import Source
from shoal.utils.toml import KeyPath

OPTIMIZER = "optimizer"
ADAM_FAMILY = frozenset({"adam", "adamw", "accum-adam", "accum-adamw", "muon"})
"""Their steps have the same size at the same rate."""
KEPT = " # as in the job file"
"""Ends an override that restores a written key, and so tells it from one that the user has typed."""


def restoring_overrides(recipe: Recipe, written: Source) -> list[str]:
    """The overrides that restore the rate and the clipping of the job file `written` after those of `recipe`."""
    theirs = _optimizer_of(recipe)
    own = written.value((OPTIMIZER,))
    if theirs is None or not isinstance(own, dict):
        return []
    both = {str(table.get("name", Optim().name)) for table in (own, theirs)}
    keys = ("lr", "clip") if len(both) == 1 or both <= ADAM_FAMILY else ("clip",)
    differing = [key for key in keys if key in own and own[key] != theirs.get(key)]
    return [f"{OPTIMIZER}.{key}={toml.inline(own[key])}{KEPT}" for key in differing]


def recipe_values(source: Source) -> dict[tuple[str, str], Any]:
    """The keys of `source` that `restoring_overrides` has set → their values in the recipe; None if it has none."""
    keys = [key for key in ("lr", "clip") if source.flags.get((OPTIMIZER, key), "").endswith(KEPT)]
    for recipe in map(load, names() if keys else ()):
        if source.flags.get((OPTIMIZER,)) in {f"--set {override}" for override in recipe.overrides}:
            return {(OPTIMIZER, key): (_optimizer_of(recipe) or {}).get(key) for key in keys}
    return {}


def replaced_keys(without: Source, under: Source) -> dict[str, Any]:
    """The keys of the job `without` a recipe, with their values, that have another value or none `under` it."""
    return {toml.dotted(path): value for path, value in _leaves(without.raw) if under.value(path) != value}


def _optimizer_of(recipe: Recipe) -> Mapping[str, Any] | None:
    return Source.parse("\n".join(recipe.overrides), file=recipe.name).value((OPTIMIZER,))


def _leaves(table: Mapping[str, Any], path: KeyPath = ()) -> Iterator[tuple[KeyPath, Any]]:
    for key, value in table.items():
        if isinstance(value, dict):
            yield from _leaves(value, (*path, key))
        else:
            yield (*path, key), value
