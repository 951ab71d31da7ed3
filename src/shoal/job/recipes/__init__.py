"""Published systems by name: the settings that make a job one of them, with the paper, its claim, and our measurement.

A recipe is a file ``NAME.toml`` here: the table ``[recipe]`` says what it is, the others are tables of a job file.
``shoal train JOB --recipe NAME`` lays them over the job; ``--set`` still has the last word.
"""

from shoal.job.recipes.recipe import Recipe, load, names

__all__ = ["Recipe", "load", "names"]
