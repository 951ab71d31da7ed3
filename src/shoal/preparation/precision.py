"""The default precision of a run, and whether this machine can compute at a given one."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from dataclasses import replace

from shoal.cluster import Cluster
from shoal.elastic.layout import is_pooled
from shoal.errors import Notice
from shoal.job import AUTO, Job, published
from shoal.planners.planning import Fitted
from shoal.preparation.slots import Slot, slots_of

WITHOUT_LOSS_SCALING = ("experts", "pools")
"""Planners whose plans refuse float16."""
BEYOND_FLOAT16 = ("t5", "mt5", "umt5", "longt5", "gemma3")
"""Prefixes of the model types whose published weights give activations beyond the range of float16."""


def with_precision(job: Job, cluster: Cluster, slots: Sequence[Slot]) -> Job:
    """`job` with the default precision for workers on `slots`, one per device of `cluster`, unless it sets one.

    A model of transformers gets bfloat16 if every device has it natively. If all are GPUs, workers that hold the whole
    model choose for themselves, which lets them change from float16 to float32. Stages get float16 if it suits the
    model.
    """
    if "precision" in job.run.model_fields_set or not job.model.uses_transformers:
        return job
    workers = [(device.kind, slot) for device, slot in zip(cluster.devices, slots, strict=True)]
    if all(_has_bfloat16(kind, slot) for kind, slot in workers):
        precision = "bfloat16"
    elif all(kind != "cpu" and slot.gpu for kind, slot in workers) and job.plan.name not in WITHOUT_LOSS_SCALING:
        if not is_pooled(job) and job.plan.profile is None:
            precision = AUTO
        else:
            precision = "float32" if _overflows_in_float16(job) else "float16"
    else:
        return job
    return _at(job, precision)


def _overflows_in_float16(job: Job) -> bool:
    return str(published.configuration(job).get("model_type")).startswith(BEYOND_FLOAT16)


def with_members_precision(job: Job) -> Job:
    """`job` with the default precision of a hosted run, whose members' devices are not known in advance.

    A pool is planned in float32. That bounds the memory of 16-bit passes only if they keep no copies of weights.
    """
    if "precision" in job.run.model_fields_set or not job.model.uses_transformers or job.plan.profile is not None:
        return job
    if is_pooled(job) and not (job.model.adapt.name == "lora" and job.model.kernels == "lean"):
        return job
    return job.with_values({"run.precision": AUTO})


def own_precision(job: Job, cluster: Cluster) -> str:
    """The precision in which the workers of `cluster`, which is this machine, compute; float32 if they differ."""
    if job.run.precision != AUTO:
        return job.run.precision
    workers = [*zip(cluster.devices, slots_of(cluster), strict=True)]
    if all(_has_bfloat16(device.kind, slot) for device, slot in workers):
        return "bfloat16"
    float16 = all(device.kind != "cpu" and slot.gpu is not None and slot.gpu.float16 for device, slot in workers)
    float16 = float16 and not _overflows_in_float16(job)
    return "float16" if float16 and job.plan.name not in WITHOUT_LOSS_SCALING else "float32"


def fit_here(job: Job, cluster: Cluster, fit: Callable[[Job], Fitted]) -> Fitted:
    """Plan whole models for this machine's `cluster` at its own precision. The job keeps "auto" for other members."""
    if job.run.precision != AUTO:
        return fit(job)
    fitted = fit(_at(job, own_precision(job, cluster)))
    return replace(fitted, job=_at(fitted.job, AUTO))


def _at(job: Job, precision: str) -> Job:
    return job.with_values({"run.precision": precision})


def check_precision(job: Job, cluster: Cluster, slots: Sequence[Slot]) -> None:
    """Warn of a GPU on `slots` that can only emulate the job's precision.

    Raises:
        UserError: a GPU cannot compute at that precision.
    """
    used = [slot.gpu for device, slot in zip(cluster.devices, slots, strict=True) if device.kind != "cpu" and slot.gpu]
    for gpu in dict.fromkeys(used):
        if job.run.precision == "float64" and not gpu.float64:
            raise job.error("run.precision", f"{gpu} has no float64", hint='write "float32", or train on the CPU')
        if job.run.precision == "bfloat16" and not gpu.bfloat16:
            text = f'{gpu} only emulates bfloat16, which is slow; a run with run.precision = "float16" suits every GPU'
            warnings.warn(text, Notice, stacklevel=2)


def _has_bfloat16(kind: str, slot: Slot) -> bool:
    return slot.bfloat16 if kind == "cpu" else slot.gpu is not None and slot.gpu.bfloat16
