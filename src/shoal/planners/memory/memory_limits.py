"""The memory limits of each device, its offload tier and its host."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from shoal.cluster import Cluster
from shoal.planners.memory.offloading import OffloadChoice
from shoal.planners.memory.overhead import Overhead


@dataclass(frozen=True, slots=True, kw_only=True)
class Shortage:
    """An exceeded memory limit.

    Args:
        what: a device's memory, its offload tier ("below"), or a host's main memory.
        devices: the devices that use this memory.
        offloaded: the part of `held` that devices have offloaded.
    """

    what: Literal["device", "below", "host"]
    name: str
    held: float
    has: float
    devices: tuple[str, ...]
    offloaded: float = 0.0

    @property
    def lacking(self) -> float:
        return self.held - self.has


class Memory:
    """The memory of a cluster.

    A host's main memory holds its CPU devices, the processes of its GPU workers and what these offload. Where a host
    does not state its memory, only each device's own limits apply.
    """

    def __init__(self, cluster: Cluster, overhead: Overhead | None = None) -> None:
        self._cluster, self._overhead = cluster, overhead or Overhead()
        self._device = {device.name: device.memory_bytes for device in cluster.devices}
        self.runtime = {device.name: self._overhead.on_device(device.kind) for device in cluster.devices}
        """Device → the bytes of its memory that are not tensors."""
        self._host = {name: host.memory_bytes for name, host in cluster.hosts.items() if not host.memory_assumed}
        self._cpus, self._gpus = defaultdict[str, list[str]](list), defaultdict[str, list[str]](list)
        for device in cluster.devices:
            if device.host in self._host:
                (self._cpus if device.kind == "cpu" else self._gpus)[device.host].append(device.name)

    def capacity(self, device: str) -> float:
        """Bytes for tensors on `device`; at least one."""
        return max(1.0, self._device[device] - self.runtime[device])

    def room(self, device: str) -> float:
        """`capacity` if the CPU devices of its host get equal parts of the main memory."""
        host = self._cluster.device(device).host
        if device not in self._cpus.get(host, ()):
            return self.capacity(device)
        share = self._host[host] / len(self._cpus[host])
        return max(1.0, min(self._device[device], share) - self.runtime[device])

    def room_below(self, device: str) -> float:
        """Bytes that `device` can offload if the GPUs of its host get equal parts of the main memory."""
        own = self._cluster.device(device)
        if device not in self._gpus.get(own.host, ()):
            return own.below_bytes
        share = self._host[own.host] / len(self._gpus[own.host])
        return max(1.0, min(own.below_bytes, share - self._overhead.beside_gpu))

    def shortages(
        self, memory: Mapping[str, float], stays: Mapping[str, OffloadChoice] | None = None
    ) -> list[Shortage]:
        """Every limit that is exceeded.

        Args:
            memory, stays: as in `Score`; `memory` includes the runtime.
        """
        found = [
            Shortage(what="device", name=name, held=held, has=self._device[name], devices=(name,))
            for name, held in memory.items()
            if held > self._device[name]
        ]
        offloaded = {name: stay.beneath for name, stay in (stays or {}).items() if stay.beneath}
        for name, held in offloaded.items():
            if held > (has := self._cluster.device(name).below_bytes):
                found.append(Shortage(what="below", name=name, held=held, has=has, devices=(name,), offloaded=held))
        for host, has in self._host.items():
            cpus = [name for name in self._cpus.get(host, ()) if memory.get(name)]
            gpus = [name for name in self._gpus.get(host, ()) if memory.get(name)]
            below = sum(offloaded.get(name, 0.0) for name in gpus)
            held = sum(memory[name] for name in cpus) + len(gpus) * self._overhead.beside_gpu + below
            if held > has and (gpus or has < sum(self._device[name] for name in cpus)):  # else a device is named
                devices = (*cpus, *gpus)
                found.append(Shortage(what="host", name=host, held=held, has=has, devices=devices, offloaded=below))
        return found
