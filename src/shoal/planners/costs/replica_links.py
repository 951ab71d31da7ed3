"""A cluster's links between pipeline replicas, in the form in which `shoal.mixing.pricing.prices` takes measured
ones."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import copy
from itertools import permutations

import numpy as np

from shoal.cluster import Cluster
from shoal.core.network.measured import LinkTable, Matrix
from shoal.mixing.pricing.group_links import Network
from shoal.planners.costs.links import LinkCosts

LEAST_FREE = 0.1
"""The share of a link that is left to the replicas' exchange, however busy the activations keep it."""


class ReplicaLinks(LinkTable):
    """Each replica counts as one peer, with the name of its first device.

    Members of an elastic run must assume that all their transfers share an uplink. A cluster file says which do.

    Args:
        replicas: the devices of each.
        fractions: the share of the parameters in each stage. A stage sends it to the same stage of another replica.
    """

    def __init__(self, wires: LinkCosts, replicas: Sequence[Sequence[str]], fractions: Sequence[float]) -> None:
        self._cluster = wires.cluster
        self._replicas = {devices[0]: devices for devices in replicas}
        self._fractions = fractions
        self.links: dict[str, dict[str, tuple[float, float]]] = {name: {} for name in self._replicas}
        self._resources: dict[str, int] = {}
        """Pipe, uplink or downlink → its number."""
        pairs: list[int] = []
        resources: list[int] = []
        seconds: list[float] = []
        for (a, sender), (b, receiver) in permutations(enumerate(replicas), 2):
            stages = zip(sender, receiver, fractions, strict=True)
            ways = [(wires.way(source, target), fraction) for source, target, fraction in stages if fraction]
            latency_s = max(way.latency_s for way, _ in ways)
            self.links[sender[0]][receiver[0]] = latency_s, min(way.rate / fraction for way, fraction in ways)
            for way, fraction in ways:
                for name, capacity in way.crosses:
                    pairs.append(a * len(replicas) + b)
                    resources.append(self._resources.setdefault(name, len(self._resources)))
                    seconds.append(fraction / capacity)
        self._pairs = np.array(pairs, dtype=np.intp)
        self._crossed = np.array(resources, dtype=np.intp)
        self._seconds = np.array(seconds)
        """How long a byte from one replica to another, of `_pairs`, occupies a resource, of `_crossed`."""
        self._free = np.ones(len(self._resources))
        super().__init__(self.links, [*self._replicas])

    def transfer_s(self, senders: Sequence[str], receivers: Sequence[str], nbytes: Matrix | float) -> float:
        sent = np.zeros((len(self._replicas), len(self._replicas)))
        sent[np.ix_([self._index[name] for name in senders], [self._index[name] for name in receivers])] = nbytes
        busy_s = np.bincount(self._crossed, self._seconds * sent.take(self._pairs), len(self._resources))
        return float((busy_s / self._free).max(initial=0.0))

    def network(self, names: Sequence[str], busy: Mapping[str, float]) -> Network:
        """That of some replicas, whose activations keep resources `busy` for these shares of the time."""
        table = copy(self)
        table._free = np.ones(len(self._resources))
        for resource in busy.keys() & self._resources.keys():
            table._free[self._resources[resource]] = max(LEAST_FREE, 1 - busy[resource])
        stages = [
            (self._cluster.device(device), fraction)
            for name in names
            for device, fraction in zip(self._replicas[name], self._fractions, strict=True)
        ]
        return Network(
            links=self.links,
            table=table,
            machines=[[name] for name in names],
            spares=(),
            byte_s={},
            memory_byte_s=max(fraction / device.memory_bandwidth_bytes_per_s for device, fraction in stages),
            flop_s=max(fraction / device.flops for device, fraction in stages),
        )


def network_of(cluster: Cluster, peers: Sequence[str]) -> Network:
    """The network of devices that each hold the whole model."""
    return ReplicaLinks(LinkCosts(cluster), [[peer] for peer in peers], [1.0]).network(peers, {})
