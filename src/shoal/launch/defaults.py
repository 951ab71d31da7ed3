"""What an elastic run gets where its job says nothing: the same for `shoal host` and `shoal simulate --open`."""

from __future__ import annotations

from typing import Any

from shoal.job import AUTO, Job
from shoal.planners.sync import traits_of
from shoal.worker.tuning import ADAPTIVE, LOCAL

MIXINGS = {"data-parallel": ADAPTIVE, "experts": LOCAL}
"""Planner → its mixing. Replicas of a pipeline stage sum exact gradients, as in a fixed-membership run."""
SILENCE_S = 4.0
"""After which a member counts as failed: one that was killed does not close its connections."""
BUCKETS = [128 << 10] * 4 + [512 << 10] * 4 + [4 << 20]
"""Small ones first, so that the gradients of an adapter or a small model also travel during the backward pass."""


def open_defaults(job: Job) -> Job:
    """`job` with a synchronisation, a way to average LoRA factors and a deadline for silent members."""

    def unset(*path: str) -> bool:
        return job.source.value(path) in (None, AUTO)

    if unset("mixing", "name") and job.mixing.group is None and job.plan.name in MIXINGS:
        mixing: dict[str, Any] = {"name": MIXINGS[job.plan.name]}
        mixing |= {"bucket": BUCKETS} if mixing["name"] == ADAPTIVE and unset("mixing", "bucket") else {}
        job = job.model_copy(update={"mixing": job.mixing.model_copy(update=mixing)})
    exact = all(traits_of(part).replicas_equal for part in job.by_mixing)
    if unset("model", "adapt", "average") and job.model.adapt.name != "none" and not exact:
        adapt = job.model.adapt.model_copy(update={"average": "frozen-a"})  # in turns all would wait for all
        job = job.model_copy(update={"model": job.model.model_copy(update={"adapt": adapt})})
    if unset("run", "peer_deadline"):
        job = job.model_copy(update={"run": job.run.model_copy(update={"peer_deadline": SILENCE_S})})
    return job
