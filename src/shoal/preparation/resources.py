"""The resources that a member of an elastic run offers: memory, threads and measured speed."""

from __future__ import annotations

import math
import time
import warnings
from collections.abc import Callable
from dataclasses import dataclass, replace

import torch

from shoal.cluster import Cluster, Device
from shoal.core.plan import Plan
from shoal.data import tokenizer
from shoal.devices import heap
from shoal.devices.gpu import AUTOCAST, precision_on
from shoal.errors import Notice
from shoal.job import Job
from shoal.planners.memory.overhead import TORCH_BYTES, TRANSFORMERS_BYTES
from shoal.utils.text import size

CONNECTION_BYTE_S = 40e-9
"""The time that one core spends on a byte of an encrypted connection while it also computes. On a 2 GHz Xeon that was
20 ns at 50 Mbit/s and 50 ns at 10 Mbit/s, without the passes' loss of their caches."""
LARGE_GRADIENT = 1_000_000
LAUNCHER_BYTES = 110e6
"""The launcher's memory while its workers run, without the pages that it shares with them since the fork."""
CPU_SIZE = 512
GPU_SIZE = 4096
"""Side of the square matrices whose product is timed."""
MEASURE_S = 0.5
"""For which the product is repeated. A shorter time could fall entirely into a burst of other work on the machine."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Resources:
    """Limits for each worker of this machine, with its share of the launcher; None means all that is available."""

    memory_bytes: float | None = None
    threads: int | None = None

    def cluster(self, here: Cluster) -> Cluster:
        if self.memory_bytes is None:
            return here
        offer = self.memory_bytes
        sizes = [offer if device.kind == "cpu" else min(offer, device.memory_bytes) for device in here.devices]
        devices = (replace(device, memory_bytes=nbytes) for device, nbytes in zip(here.devices, sizes, strict=True))
        return replace(here, devices=tuple(devices))

    def job(self, job: Job) -> Job:
        if self.threads is None:
            return job
        return job.with_values({"run.threads": self.threads})


def joined_launcher_bytes(*, pretrained: bool) -> float:
    """A joining launcher preloads the libraries of pretrained models, which a plan counts only for such a model."""
    return LAUNCHER_BYTES if pretrained else LAUNCHER_BYTES + TRANSFORMERS_BYTES


def less_launcher(cluster: Cluster, launcher_bytes: float = LAUNCHER_BYTES) -> Cluster:
    """`cluster`, which is this machine, with what its launcher and its build of torch leave to each worker."""
    share = (launcher_bytes + heap.build_bytes()) / len(cluster.devices)
    return _less(cluster, lambda device: share if _covers_launcher(device) else 0.0)


def less_overhead(cluster: Cluster, *, pretrained: bool = True, joined: bool = False) -> Cluster:
    """`cluster`, which is this machine, with the memory that is left for a pool's stages.

    Args:
        joined: see `joined_launcher_bytes`.
    """
    shared_bytes = heap.build_bytes() + (joined_launcher_bytes(pretrained=pretrained) if joined else LAUNCHER_BYTES)

    def overhead(device: Device) -> float:
        if _covers_launcher(device):
            return heap.TRIMMED_MEMBER_BYTES + shared_bytes / len(cluster.devices)
        return heap.MEMBER_BYTES if pretrained and device.kind == "cpu" else 0.0

    return _less(cluster, overhead)


def _covers_launcher(device: Device) -> bool:
    """Whether the launcher counts against the device's memory.

    ``ulimit -d`` limits each process separately. An offer that could not even hold Python is for a scale model, of
    which only the tensors count.
    """
    return device.kind == "cpu" and TORCH_BYTES <= device.memory_bytes < heap.usable_bytes()


def _less(cluster: Cluster, reserved: Callable[[Device], float]) -> Cluster:
    devices = (replace(each, memory_bytes=max(1.0, each.memory_bytes - reserved(each))) for each in cluster.devices)
    return replace(cluster, devices=tuple(devices))


def shrink_launcher() -> None:
    """Free what planning has left in this process, before it starts the workers."""
    tokenizer.clear_cache()
    heap.release()


def has_tight_heap(plan: Plan, peer: str) -> bool:
    """Stages, and models that are checkpointed or offloaded, are planned with little room for holes in a CPU's heap."""
    segments = plan.segments_of(peer if peer in plan.peers else plan.peers[0])  # a joiner takes the founder's place
    return plan.pipelined or any(each.recompute or each.memory != "resident" for each in segments)


def traffic_byte_s(job: Job, plan: Plan, device: torch.device) -> float:
    """The computing time that a member loses for each byte of gradients that it sends or receives. On a CPU, its
    connections run on the same cores. For a small model it is 0.0, since a codec would cost as much as it saves."""
    elements = sum(piece.numel for block in plan.blocks for piece in block.slices)
    if device.type != "cpu" or elements < LARGE_GRADIENT:
        return 0.0
    return CONNECTION_BYTE_S / (job.run.threads or 1)


def with_speed(cluster: Cluster, peer: str, device: torch.device, threads: int, precision: str = "float32") -> Cluster:
    """`cluster` with a first estimate of `peer`'s speed, until its stages are timed: the FLOP/s of its best matrix
    product, rounded so that equal machines are equal."""
    size = GPU_SIZE if device.type != "cpu" and cluster.device(peer).memory_bytes > 16 * GPU_SIZE**2 else CPU_SIZE
    seconds = math.inf
    torch.set_num_threads(threads)
    matrix = torch.ones(size, size, device=device, dtype=AUTOCAST.get(precision_on(device, precision)))
    float((matrix @ matrix)[0, 0])  # initialises the libraries
    until = time.perf_counter() + MEASURE_S
    while (began := time.perf_counter()) < until or seconds == math.inf:
        float((matrix @ matrix)[0, 0])  # waits for a GPU
        seconds = min(seconds, time.perf_counter() - began)
    flops = 1.25 ** round(math.log(2 * size**3 / seconds, 1.25))
    return replace(cluster, devices=tuple(replace(d, flops=flops) if d.name == peer else d for d in cluster.devices))


def offered(job: Job, cluster: Cluster, resources: Resources) -> Cluster:
    """This machine's `cluster` with the memory that its user and its limits allow."""
    cluster = resources.cluster(cluster)
    return within_limit(cluster, heap.usable_bytes()) if job.model.uses_transformers else cluster


def within_limit(cluster: Cluster, usable_bytes: float) -> Cluster:
    """`cluster` with the memory of its CPU devices capped at `usable_bytes`."""
    short = [device for device in cluster.devices if device.kind == "cpu" and device.memory_bytes > usable_bytes]
    if not short:
        return cluster
    warnings.warn(f"ulimit -d leaves each worker {size(usable_bytes)}: planning for that", Notice, stacklevel=2)
    devices = tuple(replace(d, memory_bytes=usable_bytes) if d in short else d for d in cluster.devices)
    return replace(cluster, devices=devices)
