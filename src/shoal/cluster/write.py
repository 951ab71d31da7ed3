"""Writes a cluster as a complete cluster file, or as a table of its links."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from shoal.cluster.cluster import Cluster, Device, Host, Links, Rule
from shoal.utils import toml
from shoal.utils.text import aligned
from shoal.utils.units import (
    BANDWIDTH,
    BYTES,
    FLOPS,
    MEMORY_BANDWIDTH,
    PRICE_PER_BYTE,
    PRICE_PER_HOUR,
    SECONDS,
    show_bandwidth,
    show_latency,
)

MOST_ROWS = 64
"""Of a table of links, which has as many columns."""


def dump(cluster: Cluster) -> str:
    """`cluster` as a complete cluster file, nothing left to defaults; it loads back to an equal cluster.

    Raises:
        TypeError: its links are a plain mapping instead of `Links`.
    """
    links = cluster.links
    if not isinstance(links, Links):
        raise TypeError("only a cluster whose links are `Links` can be written as a file")
    defaults = {"within_host": _rule(links.within_host)}
    if links.between is not None:
        defaults["between_islands"] = _rule(links.between)
    tables = {
        "name": cluster.name,
        "defaults": defaults,
        "island": [
            {"name": name, **({} if name not in links.within_island else _rule(links.within_island[name]))}
            for name in cluster.islands
        ],
        "host": [_host(host) for host in cluster.hosts.values()],
        "device": [_device(device) for device in cluster.devices],
        "link": _links(links),
    }
    return "# A complete cluster: nothing left to defaults.\n" + toml.dumps(tables)


def matrix_text(cluster: Cluster) -> str:
    """A table of the links from each row's hosts to each column's. Equivalent hosts share a row.

    ``*`` marks bandwidth that several pairs of hosts share, and ``~`` the default link between islands.
    """
    groups = _alike(cluster)
    left_out = sum(map(len, groups[MOST_ROWS:]))
    groups = groups[:MOST_ROWS]
    labels = [_label(cluster, hosts) for hosts in groups]
    rows = [["from \\ to", *labels, "up", "down"]]
    for label, hosts in zip(labels, groups, strict=True):
        host = cluster.hosts[hosts[0]]
        limits = [show_bandwidth(host.up_bytes_per_s), show_bandwidth(host.down_bytes_per_s)]
        rows.append([label, *(_cell(cluster, hosts, others) for others in groups), *limits])
    lines = aligned(rows)
    notes = {"*": "bandwidth shared by all pairs of hosts", "~": "the default between islands"}
    used = [f"{mark} {meaning}" for mark, meaning in notes.items() if any(f" {mark}" in line for line in lines[1:])]
    rest = [f"and {left_out:,} more hosts"] if left_out else []
    return "\n".join([*lines, *rest, *used])


def _alike(cluster: Cluster) -> list[list[str]]:
    """Group hosts that are on one island, have the same bandwidth limits and are not named by any link."""
    links = cluster.links
    named = {place for pair in links.rules for place in pair} if isinstance(links, Links) else set(cluster.hosts)
    found: dict[tuple[object, ...], list[str]] = {}
    for host in cluster.hosts.values():
        own = host.name if host.name in named else ""
        found.setdefault((host.island, own, host.up_bytes_per_s, host.down_bytes_per_s), []).append(host.name)
    return list(found.values())


def _label(cluster: Cluster, hosts: Sequence[str]) -> str:
    if len(hosts) == 1:
        return hosts[0]
    island = cluster.hosts[hosts[0]].island
    all_of_it = len(hosts) == sum(host.island == island for host in cluster.hosts.values())
    return f"{island} ({len(hosts)} hosts)" if all_of_it else f"{hosts[0]} … {hosts[-1]}"


def _cell(cluster: Cluster, hosts: Sequence[str], others: Sequence[str]) -> str:
    """Bandwidth and latency from one of `hosts` to another one of `others`."""
    pair = (hosts[0], others[-1])
    if pair[0] == pair[1] and sum(device.host == pair[0] for device in cluster.devices) < 2:
        return "-"
    link, links = cluster.links[pair], cluster.links
    marks = ""
    if isinstance(links, Links) and (found := links.find(*pair)):
        rule, places = found
        marks = " *" * rule.shared + " ~" * (pair[0] != pair[1] and rule is links.between and places not in links.rules)
    return f"{show_bandwidth(link.bandwidth_bytes_per_s)} {show_latency(link.latency_s)}{marks}"


def _rule(rule: Rule) -> dict[str, Any]:
    table: dict[str, Any] = {
        "latency": SECONDS.write(rule.latency_s),
        "bandwidth": BANDWIDTH.write(rule.bandwidth_bytes_per_s),
    }
    if rule.shared:
        table["shared"] = True
    if rule.jitter_s:
        table["jitter"] = SECONDS.write(rule.jitter_s)
    if rule.loss:
        table["loss"] = rule.loss
    if rule.price_per_byte:
        table["price"] = PRICE_PER_BYTE.write(rule.price_per_byte)
    return table


def _links(links: Links) -> list[dict[str, Any]]:
    """One ``[[link]]`` per directed rule; a symmetric pair of rules is written once."""
    table = []
    for (src, dst), rule in links.rules.items():
        both = links.rules.get((dst, src)) == rule
        if not both:
            table.append({"from": src, "to": dst, **_rule(rule), "one_way": True})
        elif src < dst:
            table.append({"from": src, "to": dst, **_rule(rule)})
    return table


def _host(host: Host) -> dict[str, Any]:
    return {
        "name": host.name,
        "island": host.island,
        "up": BANDWIDTH.write(host.up_bytes_per_s),
        "down": BANDWIDTH.write(host.down_bytes_per_s),
        **({} if host.memory_assumed else {"memory": BYTES.write(round(host.memory_bytes))}),
        "price_per_hour": PRICE_PER_HOUR.write(host.price_per_hour),
    }


def _device(device: Device) -> dict[str, Any]:
    return {
        "name": device.name,
        "host": device.host,
        "kind": device.kind,
        **({"gpu": device.gpu} if device.gpu else {}),
        "speed": FLOPS.write(device.flops),
        **({"pass_time": SECONDS.write(device.pass_time_s)} if device.pass_time_s else {}),
        "memory": BYTES.write(round(device.memory_bytes)),
        "memory_bandwidth": MEMORY_BANDWIDTH.write(device.memory_bandwidth_bytes_per_s),
        "below": BYTES.write(round(device.below_bytes)),
        "below_bandwidth": MEMORY_BANDWIDTH.write(device.below_bandwidth_bytes_per_s),
        **({"price_per_hour": PRICE_PER_HOUR.write(device.price_per_hour)} if device.price_per_hour else {}),
    }
