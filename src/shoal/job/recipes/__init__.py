"""Recipes: named job settings that follow a published system, with its paper, its claim and a benchmark.

A recipe is a file ``NAME.toml`` in this package. ``[recipe]`` describes it; the other tables are those of a job file.
``--recipe NAME`` replaces the job's tables with them, as `merging` says, and ``--set`` overrides both.
"""

from shoal.job.recipes.recipe import Recipe, load, names

__all__ = ["Recipe", "load", "names"]
