"""How the members of an elastic run hold the model."""

from __future__ import annotations

from shoal.job import Job
from shoal.planners.sync import traits_of
from shoal.utils import registry


def is_pooled(job: Job) -> bool:
    """Whether an elastic run of `job` replans at each change. It does unless every member holds the whole model and
    the survivors of a failure can keep synchronising without rolling back."""
    whole = getattr(registry.load("planners", job.plan.name), "whole", False)
    return not whole or not all(traits_of(part).reforms for part in job.by_mixing)
