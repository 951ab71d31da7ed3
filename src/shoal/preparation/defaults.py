"""Default settings of an elastic run, shared by `shoal host` and `shoal simulate --open`."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from shoal.cluster import Cluster, local
from shoal.elastic.layout import is_pooled
from shoal.elastic.replicas.tuning import is_adaptive
from shoal.errors import Notice, UserError
from shoal.job import AUTO, Job
from shoal.mixing.pricing.prices import ADAPTIVE, POLICY_OPTIONS
from shoal.planners.planning import DoesNotFit, Fitted
from shoal.planners.sync import traits_of
from shoal.utils import registry

MIXINGS = {"data-parallel": ADAPTIVE, "experts": "decoupled-diloco"}
"""Planner → synchronisation algorithm. Pipeline replicas sum exact gradients, as in a fixed-membership run."""
POOLING = "op-fence"
"""The planner for a model that the host cannot hold. It weighs pipelines against replicas."""
SILENCE_S = 4.0
"""Silence after which a member counts as failed: a killed process does not close its connections."""
BUCKETS = [128 << 10] * 4 + [512 << 10] * 4 + [1 << 20] * 24 + [4 << 20]
"""Small ones first, so that the gradients of an adapter or a small model also travel during the backward pass. The last
bucket's transfer cannot overlap with it."""
REASONS: dict[str | None, str] = {
    "lossless": "exact gradients, in one or two hops as the measured links suggest",
    "fastest": "chosen from the measured links and speeds whenever they change",
}
"""``mixing.policy`` → its ``mixing.reason``."""


def whole_or_pooled(job: Job, fit: Callable[[Job], Fitted]) -> Fitted:
    """A job that names no planner is data parallel if the host can train it alone, and else split among the members.

    Args:
        fit: plans for the host.
    """
    if job.data.private:
        return _fit_private(job, fit)
    if job.source.value(("plan", "name")) is None and not is_pooled(open_defaults(job)):
        if (whole := _fit_whole(job, fit)) is not None:
            return whole
        job = job.with_values({"plan.name": POOLING})
    if is_pooled(open_defaults(job)) and job.source.value(("memory", "name")) is None:
        job = job.with_values({"memory.name": "resident"})  # wait for more members rather than train from disk
    return fit(job)


def _fit_private(job: Job, fit: Callable[[Job], Fitted]) -> Fitted:
    try:
        return fit(job)
    except UserError as error:
        if not _lacks_memory(error):
            raise
        problem = f"{error.problem}; splitting the model would send activations of private data to other members"
        hint = 'use a smaller model, a shorter data.sequence, or LoRA with model.adapt.frozen = "nf4"'
        raise job.error("data.private", problem, hint=hint, shown=False) from error


def _fit_whole(job: Job, fit: Callable[[Job], Fitted]) -> Fitted | None:
    """Plan for the host alone. None if the model does not fit even with offloading."""
    try:
        return fit(job)
    except UserError as error:
        if _lacks_memory(error):
            return None
        raise


def _lacks_memory(error: UserError) -> bool:
    return isinstance(error, DoesNotFit) or isinstance(error.__cause__, DoesNotFit)


def ample_pool(job: Job) -> Cluster:
    """A nominal cluster with unlimited memory. Planning for it finds a job's mistakes before any machine joins."""
    cluster = local(max(2, min(4, job.batch.size)))
    devices = tuple(replace(device, memory_bytes=1e15) for device in cluster.devices)
    return replace(cluster, devices=devices, hosts={n: replace(h, memory_bytes=4e15) for n, h in cluster.hosts.items()})


def implied_mixing(job: Job) -> str | None:
    """The default algorithm of an elastic run, if `job` names none but has options that all-reduce lacks.

    Options are validated before `open_defaults` applies, so such a job must name its algorithm first.
    """
    mixing = job.mixing
    if job.data.private or job.source.value(("mixing", "name")) is not None:
        return None
    options = registry.options_model("mixing", mixing.name)
    assert options is not None
    return None if mixing.extra.keys() <= options.model_fields.keys() else MIXINGS.get(job.plan.name)


def open_defaults(job: Job) -> Job:
    """`job` with defaults for the synchronisation algorithm, LoRA averaging, compression and the peer deadline."""
    job = job.with_values(_mixing_defaults(job))
    if job.plan.objective != "time":
        warnings.warn("plan.objective is ignored: an elastic run minimises time", Notice, stacklevel=1)
        job = job.with_values({"plan.objective": "time"})
    trains_both = is_adaptive(job) or all(traits_of(part).replicas_equal for part in job.by_mixing)
    if _is_unset(job, "model.adapt.average") and job.model.adapt.name != "none" and not trains_both:
        job = job.with_values({"model.adapt.average": "frozen-a"})  # alternating phases need a barrier
    if _is_unset(job, "compress.compact") and job.compress.name == AUTO and is_pooled(job):
        job = job.with_values({"compress.compact": True})
    if job.source.is_typed(("batch", "size")) and not job.source.is_typed(("batch", "adjustable")):
        job = job.with_values({"batch.adjustable": False})  # the user has replaced the size that was marked
    if _is_unset(job, "run.peer_deadline"):
        job = job.with_values({"run.peer_deadline": SILENCE_S})
    return job


def _mixing_defaults(job: Job) -> dict[str, Any]:
    """Values for keys of ``[mixing]``."""
    mixing = job.mixing
    if mixing.undecided and job.plan.name != "data-parallel":
        return {"mixing.reason": "exact gradients (all-reduce): only data-parallel plans have other choices here"}
    if mixing.undecided:
        table: dict[str, Any] = {"name": ADAPTIVE, **POLICY_OPTIONS[mixing.policy], "reason": REASONS[mixing.policy]}
    elif mixing.group or mixing.policy or job.data.private:
        return {}
    elif _is_unset(job, "mixing.name") and job.plan.name in MIXINGS:
        table = {"name": MIXINGS[job.plan.name]}
    else:
        return {}
    if table["name"] == ADAPTIVE and _is_unset(job, "mixing.bucket"):
        table["bucket"] = BUCKETS
    return {f"mixing.{key}": value for key, value in table.items()}


def _is_unset(job: Job, key: str) -> bool:
    return job.source.value(tuple(key.split("."))) in (None, AUTO)
