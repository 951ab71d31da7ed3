"""Open runs whose members are given a new plan at each membership change."""

from __future__ import annotations

from shoal import registry
from shoal.job import Job
from shoal.planners.sync import traits_of


def is_pooled(job: Job) -> bool:
    """Does an open run of `job` plan anew at each change? It does unless every member holds the whole model and the
    survivors of a failure can go on synchronising without rolling back."""
    whole = getattr(registry.load("planners", job.plan.name), "whole", False)
    return not whole or not all(traits_of(part).reforms for part in job.by_mixing)
