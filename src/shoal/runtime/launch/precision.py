"""The default precision of a run: bfloat16 for a pretrained model where every device computes in it natively."""

from __future__ import annotations

from collections.abc import Sequence

from shoal.cluster import Cluster
from shoal.job import Job
from shoal.runtime.launch.slots import Slot


def with_precision(job: Job, cluster: Cluster, slots: Sequence[Slot]) -> Job:
    """`job` with the default precision for workers on `slots`, one per device of `cluster`, unless it sets one."""
    if "precision" in job.run.model_fields_set or job.model.pretrained is None:
        return job
    if not all(_is_native(device.kind, slot) for device, slot in zip(cluster.devices, slots, strict=True)):
        return job
    return job.model_copy(update={"run": job.run.model_copy(update={"precision": "bfloat16"})})


def _is_native(kind: str, slot: Slot) -> bool:
    return slot.bfloat16 if kind == "cpu" else kind == "cuda" and slot.gpu is not None and slot.gpu.bfloat16
