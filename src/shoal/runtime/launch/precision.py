"""The default precision of a run: bfloat16 for a pretrained model where every device computes in it natively."""

from __future__ import annotations

import warnings
from collections.abc import Sequence

from shoal.cluster import Cluster
from shoal.errors import Notice
from shoal.job import Job
from shoal.runtime.launch.slots import Slot


def with_precision(job: Job, cluster: Cluster, slots: Sequence[Slot]) -> Job:
    """`job` with the default precision for workers on `slots`, one per device of `cluster`, unless it sets one."""
    if "precision" in job.run.model_fields_set or job.model.pretrained is None:
        return job
    if not all(_has_bfloat16(device.kind, slot) for device, slot in zip(cluster.devices, slots, strict=True)):
        return job
    return job.model_copy(update={"run": job.run.model_copy(update={"precision": "bfloat16"})})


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
