"""Recipes: named job settings that follow a published system, with its paper, its claim and a benchmark.

A recipe is a file ``NAME.toml`` in this package. ``[recipe]`` describes it; the other tables are those of a job file.
``shoal train JOB --recipe NAME`` applies them on top of the job, and ``--set`` overrides both.
"""

from shoal.job.recipes.recipe import Recipe, load, names

__all__ = ["Recipe", "load", "names"]
