"""Recipes whose settings have changed since a release. A run that began with the earlier ones resumes with them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from shoal.job import recipes
from shoal.job.recipes.merging import recipe_values
from shoal.utils.files import Source

CHANGED_RECIPES: Mapping[str, Mapping[tuple[str, str], Any]] = {
    "ad-psgd": {("mixing", "count"): None},
    "fedfnn": {("mixing", "period"): None},
    "fmmd": {("mixing", "topology"): "fmmd"},
    "fpdeep": {("plan", "schedule"): None},
    "gradient-flow": {("mixing", "chunk"): 32768, ("mixing", "dense"): 100},
    "learning-at-home": {("plan", "grace"): "1 s", ("plan", "expiry"): "10 s"},
    "megatron": {("plan", "schedule"): "1f1b"},
    "zero-one-adam": {("mixing", "double_every"): None},
    "zorse": {("mixing", "shard_parameters"): None},
}
"""Recipe → (table, key) → its released value; None if the recipe did not set the key."""


def released_values(source: Source) -> dict[tuple[str, str], Any]:
    """The released values of the keys that `source` has from a changed recipe, and not from a flag of their own.
    Up to Shoal 0.4 a recipe also replaced the job's learning rate and clipping."""
    found = recipe_values(source)
    for name, values in CHANGED_RECIPES.items():
        flags = {f"--set {override}" for override in recipes.load(name).overrides}
        from_recipe = (path for path in values if source.flags.get(path[:1]) in flags and path not in source.flags)
        found |= {path: values[path] for path in from_recipe}
    return found
