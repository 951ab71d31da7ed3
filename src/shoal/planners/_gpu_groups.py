"""Devices that are alike and on one host, of which teams are made, along a path on which neighbours are near."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise

from shoal.cluster import Cluster
from shoal.planners._estimate import Estimator
from shoal.planners._links import Wires
from shoal.planners._order import island_path, shortest_path
from shoal.planners._state import Team

FEW = 48
"""Of so many hosts islands are found in what is between any two of them; of more the cluster file's are taken."""


Kind = tuple[int, float, float]
"""Devices, and FLOP/s and bytes of each."""


@dataclass(frozen=True, slots=True)
class Box:
    """`kind` is the number of devices, and what each of them can do; `island` counts along the path."""

    devices: tuple[str, ...]
    kind: Kind
    island: int

    def teams(self, size: int) -> list[Team]:
        """So many devices each, and what is left over."""
        return [self.devices[n : n + size] for n in range(0, len(self.devices), size)]


def boxes(estimator: Estimator) -> list[Box]:
    """All devices, in the order of the path. Near is what hands over a sample's activations in little time."""
    cluster, wires, nbytes = estimator.problem.cluster, estimator.wires, float(estimator.chain.cut_bytes(1)[0].max())
    alike: dict[str, dict[tuple[float, float], list[str]]] = {}
    for device in cluster.devices:
        alike.setdefault(device.host, {}).setdefault((device.flops, device.memory_bytes), []).append(device.name)
    found = []
    for island, hosts in enumerate(_path(cluster, wires, nbytes)):
        for host in hosts:
            for sort, devices in sorted(alike[host].items(), reverse=True):
                found.append(Box(tuple(devices), (len(devices), *sort), island))
    return found


def machines(estimator: Estimator, most: int, *, apart: bool = False) -> list[tuple[str, ...]]:
    """The devices of each box, or each one `apart`, along the path. If these are more than `most`, neighbours become
    one: those with the widest way between them, and of equals the smallest."""
    found = [team for box in boxes(estimator) for team in box.teams(1 if apart else len(box.devices))]
    while len(found) > most:
        far = [(-estimator.wires.way(a[-1], b[0]).rate, len(a) + len(b)) for a, b in pairwise(found)]
        at = far.index(min(far))
        found[at : at + 2] = [found[at] + found[at + 1]]
    return found


def _path(cluster: Cluster, wires: Wires, nbytes: float) -> list[list[str]]:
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
