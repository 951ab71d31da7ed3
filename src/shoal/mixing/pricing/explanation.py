"""Tells the user which synchronisation method a policy or an elastic run has chosen, and why."""

from __future__ import annotations

from collections.abc import Mapping

from shoal.core.plan import Plan
from shoal.job import Job
from shoal.mixing.pricing.cut_costs import codec_of
from shoal.mixing.pricing.job_prices import parameter_groups
from shoal.utils.text import clock, plural

LEAST_EXTRA = 0.005
"""A smaller cost in steps would be printed as 0%."""


def description(job: Job, plan: Plan) -> str:
    """The methods of `plan`, and the codec between its stages."""
    groups = parameter_groups(job, plan)
    parts = []
    for group, part in zip(groups, job.by_mixing, strict=True):
        name = part.mixing.name if group.method is None else group.method.description
        tensors = f" for {plural(group.tensors, 'tensor')} ({group.share:.0%} of the elements)"
        parts.append(name if group is groups[-1] else name + tensors)
    text = ", else ".join(parts)
    if not plan.codecs:
        return text
    codec = codec_of(job)
    return f"{text}; between stages, {'the codec of the job' if codec is None else codec.description}"


def explanation(choice: str, *, step_s: float, compute_s: float, steps: float, rivals: Mapping[str, float]) -> str:
    """The `choice` with its predicted effect.

    Args:
        compute_s: the part of `step_s` for which the busiest worker computes.
        steps: the steps that make the progress of one exact step, without any margin.
        rivals: an alternative, such as "with exact gradients" → its step time.
    """
    parts = [f"{choice}: a step takes {clock(step_s)} and computes for {clock(compute_s)}"]
    parts += [f"{rival} it would take {clock(seconds)}" for rival, seconds in rivals.items()]
    if steps - 1 >= LEAST_EXTRA:
        parts.append(f"the choice allows for {steps - 1:.0%} more steps to the same loss")
    return "; ".join(parts)
