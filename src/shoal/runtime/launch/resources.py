"""The resources that a member of an elastic run offers: memory, threads and measured speed."""

from __future__ import annotations

import math
import time
from dataclasses import dataclass, replace

import torch

from shoal.cluster import Cluster
from shoal.job import Job
from shoal.runtime.launch.heap import MEMBER_BYTES

CPU_SIZE, GPU_SIZE = 512, 4096
"""Side of the square matrices whose product is timed."""
MEASURE_S = 0.5
"""For which the product is repeated. A shorter time could fall entirely into a burst of other work on the machine."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Resources:
    """Limits for each worker of this machine; None means all that is available."""

    memory_bytes: float | None = None
    threads: int | None = None

    def cluster(self, here: Cluster) -> Cluster:
        if self.memory_bytes is None:
            return here
        return replace(here, devices=tuple(replace(d, memory_bytes=self.memory_bytes) for d in here.devices))

    def job(self, job: Job) -> Job:
        if self.threads is None:
            return job
        return job.model_copy(update={"run": job.run.model_copy(update={"threads": self.threads})})


def less_overhead(cluster: Cluster) -> Cluster:
    """`cluster` with the main memory that is left for the stages of a published model."""
    left = {d.name: max(1.0, d.memory_bytes - MEMBER_BYTES * (d.kind == "cpu")) for d in cluster.devices}
    return replace(cluster, devices=tuple(replace(d, memory_bytes=left[d.name]) for d in cluster.devices))


def with_speed(cluster: Cluster, peer: str, device: torch.device, threads: int) -> Cluster:
    """`cluster` with the FLOP/s of `peer`'s best matrix product, rounded so that equal machines are equal."""
    size, seconds = CPU_SIZE if device.type == "cpu" else GPU_SIZE, math.inf
    torch.set_num_threads(threads)
    matrix = torch.ones(size, size, device=device)
    float((matrix @ matrix)[0, 0])  # initialises the libraries
    until = time.perf_counter() + MEASURE_S
    while (began := time.perf_counter()) < until or seconds == math.inf:
        float((matrix @ matrix)[0, 0])  # waits for a GPU
        seconds = min(seconds, time.perf_counter() - began)
    flops = 1.25 ** round(math.log(2 * size**3 / seconds, 1.25))
    return replace(cluster, devices=tuple(replace(d, flops=flops) if d.name == peer else d for d in cluster.devices))
