"""What an elastic run gets where its job says nothing: the same for `shoal host` and `shoal simulate --open`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from shoal.cluster import Cluster, local
from shoal.errors import UserError
from shoal.job import AUTO, Job
from shoal.planners.planning import DoesNotFit, Fitted
from shoal.planners.sync import traits_of
from shoal.runtime.worker.pooling import is_pooled
from shoal.runtime.worker.tuning import ADAPTIVE, LOCAL

MIXINGS = {"data-parallel": ADAPTIVE, "experts": LOCAL}
"""Planner → its mixing. Replicas of a pipeline stage sum exact gradients, as in a fixed-membership run."""
POOLING = "op-fence"
"""The planner for a model that the host cannot hold. It weighs pipelines against replicas."""
SILENCE_S = 4.0
"""After which a member counts as failed: one that was killed does not close its connections."""
BUCKETS = [128 << 10] * 4 + [512 << 10] * 4 + [4 << 20]
"""Small ones first, so that the gradients of an adapter or a small model also travel during the backward pass."""


def whole_or_pooled(job: Job, fit: Callable[[Job], Fitted], *, stored: Job | None) -> Fitted:
    """A job that names no planner is data parallel if the host can hold the model, and else split among the members.

    Args:
        fit: plans for the host.
        stored: the job of the run that is resumed; it stays what it was.
    """
    chooses = job.source.value(("plan", "name")) is None and (stored is None or stored.plan.name == POOLING)
    if chooses and stored is None and not is_pooled(open_defaults(job)):
        try:
            return fit(job) if job.source.value(("memory", "name")) else _resident_or_fail(fit(job))
        except UserError as error:
            if not isinstance(error, DoesNotFit | _Offloads) and not isinstance(error.__cause__, DoesNotFit):
                raise
        job = _with(job, "plan", POOLING)
    elif chooses and stored is not None:
        job = _with(job, "plan", POOLING)
    if is_pooled(open_defaults(job)) and job.source.value(("memory", "name")) is None:
        job = _with(job, "memory", "resident")  # wait for friends rather than train from disk
    return fit(job)


class _Offloads(UserError):
    """The model fits only with offloading."""


def _resident_or_fail(fitted: Fitted) -> Fitted:
    if any(segment.memory != "resident" for route in fitted.plan.routes for segment in route.segments):
        raise _Offloads("the model does not fit")
    return fitted


def _with(job: Job, table: str, name: str) -> Job:
    return job.model_copy(update={table: getattr(job, table).model_copy(update={"name": name})})


def ample_pool(job: Job) -> Cluster:
    """Imagined members with any amount of memory. Planning for them finds a job's mistakes before anybody joins."""
    found = local(max(2, min(4, job.batch.size)))
    devices = tuple(replace(device, memory_bytes=1e15) for device in found.devices)
    return replace(found, devices=devices, hosts={n: replace(h, memory_bytes=4e15) for n, h in found.hosts.items()})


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
