"""Turns ``run.epochs`` into a number of steps."""

from __future__ import annotations

import math
from fractions import Fraction

from shoal.core.loading import load_corpus
from shoal.errors import UserError
from shoal.job import Job


def with_steps(job: Job) -> Job:
    """`job` with the steps that ``run.epochs`` takes, rounded up. Steps that are set on the command line win.

    Raises:
        UserError: the data cannot be loaded, or has no length.
    """
    if job.run.epochs is None:
        return job
    flags = job.source.flags
    if ("run", "steps") in flags and ("run", "epochs") not in flags:
        return job.with_values({"run.epochs": None})
    train = load_corpus(job).train
    if getattr(train, "in_order", False):
        hint = "write run.steps instead"
        raise UserError("an iterable dataset has no length", key="run.epochs", value=job.run.epochs, hint=hint)
    steps = math.ceil(Fraction(str(job.run.epochs)) * len(train) / job.batch.size)
    if job.data.private and job.data.split is None:
        problem = "members with private data have different amounts of it, but all take the same steps"
        hint = f"write run.steps; {steps:,} steps draw that many times the samples of your own data"
        raise UserError(problem, key="run.epochs", value=job.run.epochs, hint=hint)
    return job.with_values({"run.steps": steps})
