"""The links by which a pool plans. They follow the measurements only where those have clearly changed."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from shoal.core.world import Link, Peer
from shoal.elastic.stages.machines import PoolMachine

BANDWIDTH_ERROR = 1.5
LATENCY_ERROR = 2.0
LATENCY_ERROR_S = 0.02
"""Two measurements of one link may differ by these factors, and its latencies by these seconds too."""


def with_agreed_links(
    machines: Mapping[Peer, PoolMachine], before: Mapping[Peer, PoolMachine]
) -> dict[Peer, PoolMachine]:
    """`machines`, with the links of the last plan's members `before` wherever the difference may be noise."""
    agreed: dict[Peer, PoolMachine] = {}
    for peer, machine in machines.items():
        known = before[peer].links if peer in before else {}
        alike = {to: link for to, link in known.items() if to in machine.links and _are_alike(link, machine.links[to])}
        agreed[peer] = replace(machine, links={**machine.links, **alike})
    return agreed


def _are_alike(a: Link, b: Link) -> bool:
    narrow, wide = sorted((a.bandwidth_bytes_per_s, b.bandwidth_bytes_per_s))
    near_s, far_s = sorted((a.latency_s, b.latency_s))
    return wide <= BANDWIDTH_ERROR * narrow and far_s <= LATENCY_ERROR * near_s + LATENCY_ERROR_S
