"""The text of a cluster and of a recipe, which several commands print."""

from __future__ import annotations

import json
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

from shoal.utils.text import aligned

if TYPE_CHECKING:
    from shoal.cluster import Cluster


def recipe_text(name: str, *, as_json: bool) -> str:
    from shoal.job import recipes

    recipe = recipes.load(name)
    lines = [
        f"{name}: {recipe.summary}",
        f"  paper    {recipe.paper}",
        f"  claim    {recipe.claim}",
        f"  measure  python {recipe.benchmark}",
        *(f"  sets     {text}" for text in recipe.overrides),
    ]
    return json.dumps(asdict(recipe)) if as_json else "\n".join(lines)


def cluster_text(file: Path, *, as_json: bool) -> str:
    """A cluster's devices, hosts and links, with every default filled in."""
    from shoal import cluster

    loaded = cluster.load(file)
    if as_json:
        return json.dumps(_plain(loaded))
    return "\n".join([*_devices(loaded), "", *_hosts(loaded), "", *_matrix(loaded)])


def _devices(cluster: Cluster) -> list[str]:
    from shoal.utils.units import show_bytes, show_flops

    rows = [("device", "host", "island", "kind", "speed", "memory")]
    for d in cluster.devices:
        island = cluster.hosts[d.host].island
        rows.append((d.name, d.host, island, d.kind, show_flops(d.flops), show_bytes(d.memory_bytes)))
    return aligned(rows)


def _hosts(cluster: Cluster) -> list[str]:
    from shoal.utils.units import show_bandwidth

    rows = [("host", "up", "down", "price per hour")]
    for h in cluster.hosts.values():
        up, down = show_bandwidth(h.up_bytes_per_s), show_bandwidth(h.down_bytes_per_s)
        rows.append((h.name, up, down, f"{h.price_per_hour:g}"))
    return aligned(rows)


def _matrix(cluster: Cluster) -> list[str]:
    """One-way latency and bandwidth from each row's host to each column's."""
    from shoal.utils.units import show_bandwidth, show_seconds

    def cell(a: str, b: str) -> str:
        link = cluster.links.get((a, b))
        return f"{show_seconds(link.latency_s)} {show_bandwidth(link.bandwidth_bytes_per_s)}" if link else "–"

    names = list(cluster.hosts)
    return aligned([("from \\ to", *names), *((a, *(cell(a, b) for b in names)) for a in names)])


def _plain(cluster: Cluster) -> dict[str, Any]:
    return {
        "name": cluster.name,
        "devices": [asdict(device) for device in cluster.devices],
        "hosts": [asdict(host) for host in cluster.hosts.values()],
        "islands": [asdict(island) for island in cluster.islands.values()],
        "links": [{"from": a, "to": b, **asdict(link)} for (a, b), link in cluster.links.items()],
    }
