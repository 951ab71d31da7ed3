"""What becomes of the keys of a job file under a recipe.

A recipe's table replaces the job's. The learning rate and the clipping belong to the model rather than to the method,
so they are kept: the rate if it means the same to both optimizers.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from shoal.job.recipes.recipe import Recipe
from shoal.job.tables import Optim
from shoal.utils import toml
from shoal.utils.files import Source

OPTIMIZER = "optimizer"
ADAM_FAMILY = frozenset({"adam", "adamw", "accum-adam", "accum-adamw", "muon"})
"""Their steps have the same size at the same rate."""


def restoring_overrides(recipe: Recipe, written: Source) -> list[str]:
    """The overrides that restore the rate and the clipping of the job file `written` after those of `recipe`."""
    theirs = _optimizer_of(recipe)
    own = written.value((OPTIMIZER,))
    if theirs is None or not isinstance(own, dict):
        return []
    both = {str(table.get("name", Optim().name)) for table in (own, theirs)}
    keys = ("lr", "clip") if len(both) == 1 or both <= ADAM_FAMILY else ("clip",)
    differing = [key for key in keys if key in own and own[key] != theirs.get(key)]
    return [f"{OPTIMIZER}.{key}={toml.inline(own[key])}" for key in differing]


def replaced_keys(without: Source, under: Source) -> dict[str, Any]:
    """The keys of the job `without` a recipe, with their values, that have another value or none `under` it."""
    values = toml.leaves(without.raw)
    return {toml.dotted(path): value for path, value in values if value != {} and under.value(path) != value}


def _optimizer_of(recipe: Recipe) -> Mapping[str, Any] | None:
    return Source.parse("\n".join(recipe.overrides), file=recipe.name).value((OPTIMIZER,))
