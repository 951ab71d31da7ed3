"""Estimates the latency and bandwidth of a run's links from the messages that workers waited for."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace

from shoal.analysis.explain.graph import Transfer
from shoal.cluster import Cluster, Link
from shoal.utils.intervals import length, union

SMALL = 1 / 16
"""A message of at most this fraction of the largest one's size shows the latency."""
INSTANT_S = 1e-6

Timed = tuple[float, float, int]
"""When a message was sent, when it arrived, and its bytes."""


def with_measured_links(cluster: Cluster, transfers: Iterable[Transfer]) -> Cluster:
    """`cluster` with measured links. A link without awaited messages takes the figures of the reverse direction, or
    else stays unchanged."""
    seen: dict[str, list[Timed]] = defaultdict(list)
    for t in transfers:
        if t.arrived is not None and t.source != t.target:
            seen[cluster.link(t.source, t.target).pipe].append((t.start, max(t.start, t.arrived), t.nbytes))
    links = {}
    for (a, b), link in cluster.links.items():
        back = cluster.links.get((b, a), link)
        messages = seen.get(link.pipe) or seen.get(back.pipe)
        links[a, b] = _measured(link, messages) if messages else link
    hosts = dict(cluster.hosts)
    for (a, b), link in links.items():
        rate = link.bandwidth_bytes_per_s
        if a != b and link != cluster.links[a, b]:  # the uplink and downlink carried at least this rate
            hosts[a] = replace(hosts[a], up_bytes_per_s=max(hosts[a].up_bytes_per_s, rate))
            hosts[b] = replace(hosts[b], down_bytes_per_s=max(hosts[b].down_bytes_per_s, rate))
    return replace(cluster, links=links, hosts=hosts)


def _measured(link: Link, messages: Sequence[Timed]) -> Link:
    """Latency is the time of the fastest small message. Bandwidth is bytes over the time in which the link was busy,
    so that messages that queue or share it count once."""
    largest = max(nbytes for *_, nbytes in messages)
    fastest = min(stop - start for start, stop, _ in messages)
    shows_latency = any(nbytes <= SMALL * largest for *_, nbytes in messages)
    assumed = link.latency_s if link.latency_s < fastest else fastest / 2.0
    latency = fastest if shows_latency else assumed
    large = [each for each in messages if each[2] > SMALL * largest]
    busy = length(union((start + latency, stop) for start, stop, _ in large))
    rate = sum(nbytes for *_, nbytes in large) / max(busy, INSTANT_S)
    return replace(link, latency_s=latency, bandwidth_bytes_per_s=rate or link.bandwidth_bytes_per_s, jitter_s=0.0)
