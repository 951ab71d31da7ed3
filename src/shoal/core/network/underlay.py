"""Which flows between a cluster's devices share an uplink, a downlink or a pipe."""

from __future__ import annotations

import math
from collections.abc import Sequence

from shoal.cluster import Cluster
from shoal.topology import Category, Underlay


def underlay_of(cluster: Cluster, peers: Sequence[str] | None = None) -> Underlay:
    """The flows among `peers` (default: all devices), grouped by the resources that they share in `FluidNetwork`."""
    peers = cluster.peers if peers is None else peers
    flows: dict[str, set[tuple[str, str]]] = {}
    capacity: dict[str, float] = {}
    for src in peers:
        for dst in peers:
            if src != dst:
                for name, bytes_per_s in ways(cluster, src, dst).items():
                    flows.setdefault(name, set()).add((src, dst))
                    capacity[name] = bytes_per_s
    return Underlay(
        Category(name=name, bytes_per_s=capacity[name], flows=frozenset(found)) for name, found in sorted(flows.items())
    )


def ways(cluster: Cluster, src: str, dst: str) -> dict[str, float]:
    """The finite resources on the path from device `src` to device `dst`: name → bytes/s."""
    link = cluster.link(src, dst)
    source, target = cluster.host_of(src), cluster.host_of(dst)
    crossed = {f"pipe {link.pipe}": link.bandwidth_bytes_per_s}
    if source.name != target.name:
        crossed[f"up {source.name}"] = source.up_bytes_per_s
        crossed[f"down {target.name}"] = target.down_bytes_per_s
    return {name: bytes_per_s for name, bytes_per_s in crossed.items() if bytes_per_s < math.inf}
