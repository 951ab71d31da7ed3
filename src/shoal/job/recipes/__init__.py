"""Recipes: named job settings that follow a published system, with its paper, its claim and a benchmark. Only those
that need no code of their own are here, and the others are beside their code in `shoal.systems`.

A recipe is a file ``NAME.toml``. ``[recipe]`` describes it; the other tables are those of a job file.
``--recipe NAME`` replaces the job's tables with them, as `merging` says, and ``--set`` overrides both.
"""

from shoal.job.recipes.recipe import Recipe, load, names

__all__ = ["Recipe", "load", "names"]
