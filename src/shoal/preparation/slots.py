"""Worker slots: the machine, processors and GPUs available to each worker. A run's slots determine its thread count
and, without a cluster file, its cluster."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from shoal import cluster as clusters
from shoal.cluster import Cluster
from shoal.cluster.cards import with_speeds_of
from shoal.cluster.local import gathered
from shoal.devices.hardware import GpuInfo, cpu_has_bfloat16, gpus, with_free_memory
from shoal.errors import UserError
from shoal.job import Job
from shoal.preparation.devices import check_devices
from shoal.utils import cgroups
from shoal.worlds.process_addresses import machine_name

DEFAULT_WORKERS = 2
"""Workers on a machine without GPUs. A fixed number: what a job computes must not depend on its processors."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Slot:
    """The hardware available to one worker.

    Args:
        machine: identifies the machine.
        local: the worker's index on its machine.
        processors: its CPU affinity.
        quota: the CPU quota of its control groups, in processors, shared by all their processes; None if unlimited.
        gpus: the visible GPUs, with the memory that is free.
        memory_bytes: the machine's free main memory; 0 if unknown.
        bfloat16: the CPU supports bfloat16 natively.
    """

    machine: str
    local: int
    processors: tuple[int, ...]
    quota: float | None = None
    gpus: tuple[GpuInfo, ...] = ()
    memory_bytes: float = 0.0
    bfloat16: bool = False

    @classmethod
    def here(cls, local: int = 0) -> Slot:
        """The slot of this process."""
        return cls(
            machine=machine_name(),
            local=local,
            processors=cgroups.processors(),
            quota=cgroups.grant().processors,
            gpus=tuple(map(with_free_memory, gpus())),
            memory_bytes=cgroups.free_memory_bytes(),
            bfloat16=cpu_has_bfloat16(),
        )

    @classmethod
    def from_json(cls, text: str) -> Slot:
        raw = json.loads(text)
        return cls(
            **{**raw, "processors": tuple(raw["processors"]), "gpus": tuple(GpuInfo(**gpu) for gpu in raw["gpus"])}
        )

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    @property
    def gpu(self) -> GpuInfo | None:
        """The worker's GPU: its local index modulo the number of visible GPUs."""
        return self.gpus[self.local % len(self.gpus)] if self.gpus else None


def on_this_machine(workers: int | None = None, gpu_names: Sequence[str] = ()) -> list[Slot]:
    """Slots for `workers` on this machine: by default one per GPU, or `DEFAULT_WORKERS`.

    Args:
        gpu_names: the GPUs to use, if all of them are here.
    """
    here = Slot.here()
    visible = {gpu.name: gpu for gpu in here.gpus}
    if gpu_names and visible.keys() >= {*gpu_names}:
        here = replace(here, gpus=tuple(visible[name] for name in gpu_names))
    count = workers or len(here.gpus) or DEFAULT_WORKERS
    return [replace(here, local=n) for n in range(count)]


def slots_of(cluster: Cluster) -> list[Slot]:
    """The slots of the workers of `cluster`, which is this machine."""
    return on_this_machine(len(cluster.devices), [device.gpu for device in cluster.devices])


def numbered(slots: Sequence[Slot], kinds: Sequence[str]) -> list[Slot]:
    """`slots` with `local` counted separately for each kind of device, which is the order of GPU assignment."""
    seen: Counter[tuple[str, str]] = Counter()
    out = []
    for slot, kind in zip(slots, kinds, strict=True):
        out.append(replace(slot, local=seen[slot.machine, kind]))
        seen[slot.machine, kind] += 1
    return out


def cluster_for(slots: Sequence[Slot]) -> Cluster:
    """A cluster with one worker per slot, on its GPU and with that card's speeds if it has one. All get the smallest
    share of main memory."""
    slots = numbered(slots, [""] * len(slots))
    machines = list(dict.fromkeys(slot.machine for slot in slots))
    sharing = sharers(slots)
    shares = [
        slot.gpu and replace(slot.gpu, memory_bytes=slot.gpu.memory_bytes / sharing[slot.machine, slot.gpu.name])
        for slot in slots
    ]
    workers = Counter(slot.machine for slot in slots)
    least = min(slot.memory_bytes / workers[slot.machine] for slot in slots)
    cluster = gathered([machines.index(slot.machine) for slot in slots], shares, main_bytes=least)
    pairs = zip(shares, cluster.devices, strict=True)
    return replace(cluster, devices=tuple(with_speeds_of(gpu, device) if gpu else device for gpu, device in pairs))


def within_free_memory(cluster: Cluster) -> Cluster:
    """A result of `cluster_for` this machine, without the least memory that simulated CPU workers are given. The
    workers of GPUs and what they offload must fit into the main memory together."""
    share = cgroups.free_memory_bytes() // len(cluster.devices)
    devices = [*cluster.devices]
    for index, device in enumerate(devices):
        if device.kind == "cpu":
            devices[index] = replace(device, memory_bytes=min(device.memory_bytes, share))
    cluster = replace(cluster, devices=tuple(devices))
    main_bytes = sum(device.below_bytes for device in devices if device.kind != "cpu")
    return with_main_memory(cluster, main_bytes) if main_bytes else cluster


def with_main_memory(cluster: Cluster, nbytes: float) -> Cluster:
    """`cluster` with this much main memory in each host."""
    hosts = {name: replace(host, memory_bytes=nbytes, memory_assumed=False) for name, host in cluster.hosts.items()}
    return replace(cluster, hosts=hosts)


def sharers(slots: Sequence[Slot]) -> Counter[tuple[str, str]]:
    """Machine and GPU → how many workers use it."""
    return Counter((slot.machine, slot.gpu.name) for slot in slots if slot.gpu)


def threads_each(slots: Sequence[Slot]) -> int:
    """Threads per worker without oversubscription. One number for all, since results depend on it bitwise."""
    workers = Counter(slot.machine for slot in slots)
    users = Counter((slot.machine, processor) for slot in slots for processor in slot.processors)
    shares = [sum(1 / users[slot.machine, processor] for processor in slot.processors) for slot in slots]
    granted = [slot.quota / workers[slot.machine] for slot in slots if slot.quota is not None]
    return max(1, int(min([*shares, *granted]) + 1e-9))


def cluster_of(
    job: Job, file: Path | None = None, workers: int | None = None, slots: Sequence[Slot] | None = None
) -> Cluster:
    """The cluster in `file`, else the one that `job` names, else that of `slots`, else `workers` on this machine.

    Raises:
        UserError: the file is invalid, or `workers` contradicts the file or the slots.
    """
    named = named_cluster_file(job, file)
    if named is None and slots and workers not in (None, len(slots)):
        hint = "leave it out: each process that was started is a worker"
        raise UserError(f"{len(slots)} processes were started", key="--workers", value=workers, hint=hint)
    if named is None:
        return cluster_for(slots or on_this_machine(workers))
    if workers is not None:
        raise UserError(
            f"the cluster {named} says how many workers there are", key="--workers", value=workers, hint="leave it out"
        )
    return clusters.load(named)


def named_cluster_file(job: Job, file: Path | None) -> Path | None:
    return file or (job.base / job.cluster if job.cluster is not None else None)


def gpu_count(cluster: Cluster, slots: Sequence[Slot], *, ours: bool) -> int:
    """How many GPUs there are for the workers.

    Args:
        ours: Shoal starts the workers, on the devices that a cluster file names.

    Raises:
        UserError: this machine lacks a device.
    """
    if ours:
        check_devices(cluster)
    return len(sharers([slot for slot, device in zip(slots, cluster.devices, strict=True) if device.kind != "cpu"]))


def here(names: Sequence[str], gpu_names: Sequence[str] = ()) -> Cluster:
    """A cluster of local workers with these names, and on these GPUs if any are named."""
    cluster = within_free_memory(cluster_for(on_this_machine(len(names), gpu_names)))
    workers = zip(cluster.devices, names, gpu_names or [""] * len(names), strict=True)
    return replace(cluster, devices=tuple(replace(device, name=name, gpu=gpu) for device, name, gpu in workers))


def with_threads(job: Job, slots: Sequence[Slot]) -> Job:
    """`job` with an explicit thread count: results depend on it bitwise, so a replay needs the same."""
    if job.run.threads is not None:
        return job
    return job.with_values({"run.threads": threads_each(slots)})
