"""Groups of identical devices on one host, from which tensor-parallel groups are formed, ordered by proximity."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise

from shoal.cluster import Cluster
from shoal.planners.costs.estimate import Estimator
from shoal.planners.costs.links import LinkCosts
from shoal.planners.search.order import island_path, shortest_path
from shoal.planners.search.state import Team

FEW = 48
"""Up to this many hosts, islands are detected from the links; beyond it, the cluster file's islands are used."""


Kind = tuple[int, float, float]
"""The number of devices, and the FLOP/s and memory bytes of each."""


@dataclass(frozen=True, slots=True)
class GpuGroup:
    """Identical devices on one host. `island` is the position of its island on the path through the cluster."""

    devices: tuple[str, ...]
    kind: Kind
    island: int

    def teams(self, size: int) -> list[Team]:
        """Tensor-parallel groups of `size` devices; the last may be smaller."""
        return [self.devices[n : n + size] for n in range(0, len(self.devices), size)]


def boxes(estimator: Estimator) -> list[GpuGroup]:
    """All groups, on a path that minimises the time to transfer a sample's activations between neighbours."""
    cluster, wires, nbytes = estimator.problem.cluster, estimator.wires, float(estimator.chain.cut_bytes(1)[0].max())
    alike: dict[str, dict[tuple[float, float], list[str]]] = {}
    for device in cluster.devices:
        alike.setdefault(device.host, {}).setdefault((device.flops, device.memory_bytes), []).append(device.name)
    found = []
    for island, hosts in enumerate(_path(cluster, wires, nbytes)):
        for host in hosts:
            for sort, devices in sorted(alike[host].items(), reverse=True):
                found.append(GpuGroup(tuple(devices), (len(devices), *sort), island))
    return found


def machines(estimator: Estimator, most: int, *, apart: bool = False) -> list[tuple[str, ...]]:
    """The devices of each group in path order, or single devices if `apart`.

    Neighbours are merged until at most `most` remain: those with the fastest link first, then the smallest.
    """
    found = [team for box in boxes(estimator) for team in box.teams(1 if apart else len(box.devices))]
    while len(found) > most:
        far = [(-estimator.wires.way(a[-1], b[0]).rate, len(a) + len(b)) for a, b in pairwise(found)]
        at = far.index(min(far))
        found[at : at + 2] = [found[at] + found[at + 1]]
    return found


def _path(cluster: Cluster, wires: LinkCosts, nbytes: float) -> list[list[str]]:
    """Hosts, island by island."""
    first: dict[str, str] = {}
    for device in cluster.devices:
        first.setdefault(device.host, device.name)
    if len(first) <= FEW:
        host_of = {name: host for host, name in first.items()}
        return [[host_of[name] for name in island] for island in island_path(list(host_of), wires, nbytes)]
    islands: dict[str, list[str]] = {}
    for host in first:
        islands.setdefault(cluster.hosts[host].island, []).append(host)
    known = list(islands.values())
    for hosts in known:
        hosts.sort(key=lambda host: (-cluster.device(first[host]).flops, host))

    def far(a: int, b: int) -> float:
        here, there = first[known[a][0]], first[known[b][0]]
        return wires.way(here, there).seconds(nbytes) + wires.way(there, here).seconds(nbytes)

    return [known[n] for n in shortest_path(len(known), far)]
