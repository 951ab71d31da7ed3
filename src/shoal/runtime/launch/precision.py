"""The default precision of a run: bfloat16 for a pretrained model where every device computes in it natively."""

from __future__ import annotations

from collections.abc import Sequence

from shoal.cluster import Cluster
from shoal.job import Job
from shoal.runtime.launch.slots import Seat


def with_precision(job: Job, cluster: Cluster, seats: Sequence[Seat]) -> Job:
    """`job` with the precision that it leaves open chosen for workers on `seats`, one for each device of `cluster`."""
    if "precision" in job.run.model_fields_set or job.model.pretrained is None:
        return job
    if not all(_is_native(device.kind, seat) for device, seat in zip(cluster.devices, seats, strict=True)):
        return job
    return job.model_copy(update={"run": job.run.model_copy(update={"precision": "bfloat16"})})


def _is_native(kind: str, seat: Seat) -> bool:
    return seat.bfloat16 if kind == "cpu" else kind == "cuda" and seat.gpu is not None and seat.gpu.bfloat16
