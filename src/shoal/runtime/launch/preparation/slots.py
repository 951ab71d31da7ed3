"""Worker slots: the machine, processors and GPUs available to each worker. A run's slots determine its thread count
and, without a cluster file, its cluster."""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace

from shoal.cluster import Cluster
from shoal.cluster.local import gathered
from shoal.runtime.launch.preparation.devices import cpu_has_bfloat16
from shoal.runtime.worlds.process_addresses import machine_name
from shoal.utils import cgroups
from shoal.utils.devices import GpuInfo, gpus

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
        gpus: the visible GPUs.
        memory_bytes: the machine's main memory; 0 if unknown.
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
        memory = cgroups.memory_bytes()
        return cls(
            machine=machine_name(),
            local=local,
            processors=cgroups.processors(),
            quota=cgroups.grant().processors,
            gpus=gpus(),
            memory_bytes=memory if math.isfinite(memory) else 0.0,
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


def on_this_machine(workers: int | None = None) -> list[Slot]:
    """Slots for `workers` on this machine: by default one per GPU, or `DEFAULT_WORKERS`."""
    here = Slot.here()
    count = workers or len(here.gpus) or DEFAULT_WORKERS
    return [replace(here, local=n) for n in range(count)]


def numbered(slots: Sequence[Slot], kinds: Sequence[str]) -> list[Slot]:
    """`slots` with `local` counted separately for each kind of device, which is the order of GPU assignment."""
    seen: Counter[tuple[str, str]] = Counter()
    out = []
    for slot, kind in zip(slots, kinds, strict=True):
        out.append(replace(slot, local=seen[slot.machine, kind]))
        seen[slot.machine, kind] += 1
    return out


def cluster_for(slots: Sequence[Slot]) -> Cluster:
    """A cluster with one worker per slot, on its GPU if it has one. All get the smallest share of main memory."""
    slots = numbered(slots, [""] * len(slots))
    machines = list(dict.fromkeys(slot.machine for slot in slots))
    sharing = sharers(slots)
    shares = [
        slot.gpu and replace(slot.gpu, memory_bytes=slot.gpu.memory_bytes / sharing[slot.machine, slot.gpu.name])
        for slot in slots
    ]
    workers = Counter(slot.machine for slot in slots)
    least = min(slot.memory_bytes / workers[slot.machine] for slot in slots)
    return gathered([machines.index(slot.machine) for slot in slots], shares, main_bytes=least)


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
