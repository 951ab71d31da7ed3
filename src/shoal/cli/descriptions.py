"""The text of a cluster and of a recipe, which several commands print."""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

from shoal.errors import UserError
from shoal.utils import limits
from shoal.utils.text import aligned
from shoal.utils.units import show_bandwidth, show_bytes, show_flops

if TYPE_CHECKING:
    from shoal.cluster import Cluster, Device

LISTED = 8
"""Equal devices or hosts that have a row each. More of them share one."""


def recipe_text(name: str, *, as_json: bool) -> str:
    from shoal.job import recipes

    recipe = recipes.load(name)
    lines = [
        f"{name}: {recipe.summary}",
        f"  paper    {recipe.paper}",
        f"  claim    {recipe.claim}",
        *([f"  differs  {recipe.differences}"] if recipe.differences else []),
        f"  measure  python {recipe.benchmark}",
        *(f"  sets     {text}" for text in recipe.overrides),
    ]
    return json.dumps(asdict(recipe)) if as_json else "\n".join(lines)


def cluster_text(file: Path, *, as_json: bool) -> str:
    """A cluster's devices, hosts and links, with every default filled in. Equal ones share a row."""
    from shoal import cluster

    loaded = cluster.load(file)
    if not as_json:
        return "\n".join([*_devices(loaded), "", *_hosts(loaded), "", cluster.matrix_text(loaded)])
    if len(loaded.hosts) > limits.PAIRED_HOSTS:
        problem = f"it lists the pairs of at most {limits.PAIRED_HOSTS:,} hosts, and there are {len(loaded.hosts):,}"
        raise UserError(problem, file=str(file), key="--json", hint="leave it out")
    return json.dumps(_plain(loaded))


def _devices(cluster: Cluster) -> list[str]:

    groups: dict[tuple[str, str, float, float], list[Device]] = {}
    for device in cluster.devices:
        island = cluster.hosts[device.host].island
        groups.setdefault((island, device.kind, device.flops, device.memory_bytes), []).append(device)
    rows = [("device", "host", "island", "kind", "speed", "memory")]
    for (island, kind, flops, memory_bytes), devices in groups.items():
        cells = (island, kind, show_flops(flops), show_bytes(memory_bytes))
        if len(devices) <= LISTED:
            rows += [(device.name, device.host, *cells) for device in devices]
        else:
            rows.append((_span(device.name for device in devices), _span(device.host for device in devices), *cells))
    return aligned(rows)


def _hosts(cluster: Cluster) -> list[str]:

    groups = dict[tuple[float, float, float], list[str]]()
    for host in cluster.hosts.values():
        groups.setdefault((host.up_bytes_per_s, host.down_bytes_per_s, host.price_per_hour), []).append(host.name)
    rows = [("host", "up", "down", "price per hour")]
    for (up, down, price), names in groups.items():
        cells = (show_bandwidth(up), show_bandwidth(down), f"{price:g}")
        rows += [(name, *cells) for name in (names if len(names) <= LISTED else [_span(names)])]
    return aligned(rows)


def _span(names: Iterable[str]) -> str:
    first, *others = dict.fromkeys(names)
    return f"{first} and {len(others):,} more" if others else first


def _plain(cluster: Cluster) -> dict[str, Any]:
    return {
        "name": cluster.name,
        "devices": [asdict(device) for device in cluster.devices],
        "hosts": [asdict(host) for host in cluster.hosts.values()],
        "islands": [asdict(island) for island in cluster.islands.values()],
        "links": [{"from": a, "to": b, **asdict(link)} for (a, b), link in cluster.links.items()],
    }
