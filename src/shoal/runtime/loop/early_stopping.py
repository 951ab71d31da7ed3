"""When a run has done its last step: after ``run.steps``, or once ``run.patience`` is used up."""

from __future__ import annotations

from shoal.core.state.best import Best
from shoal.job import Job


def stops_early(job: Job, step: int, best: Best | None) -> bool:
    """Whether the evaluation after `step` ends the run before its last step."""
    run = job.run
    if run.patience is None or best is None or not best.evaluated == step < run.steps:
        return False
    return best.steps_without_gain >= run.patience * run.evaluation_period


def is_last_step(job: Job, step: int, best: Best | None) -> bool:
    return step >= job.run.steps or stops_early(job, step, best)
