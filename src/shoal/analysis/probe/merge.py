"""Updates a cluster file with a new survey: measured values are replaced, and the rest is kept."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median

from shoal.analysis.probe.describe import assemble, device_of, link_rule
from shoal.analysis.probe.figures import Pair, Survey
from shoal.cluster import Cluster, Device, Host, Links, Rule
from shoal.cluster.islands import find_islands
from shoal.cluster.links import fastest
from shoal.errors import UserError
from shoal.utils.units import show_bandwidth, show_flops, show_latency

NOTICED = 0.05
"""Relative changes below this, or below the measurement's spread, are not reported."""
NOTICED_S = 2e-4
"""Latency changes below this are not reported."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Change:
    """A difference from the old file. `before` is None for a new item, `after` for one that was not measured."""

    what: str
    before: str | None
    after: str | None
    share: float | None = None

    def __str__(self) -> str:
        if self.before is None:
            return f"{self.what}: new, {self.after}"
        if self.after is None:
            return f"{self.what}: not measured now, kept as it was"
        by = f" ({self.share:+.0%})" if self.share is not None else ""
        return f"{self.what}: {self.before} → {self.after}{by}"


def merge(old: Cluster, survey: Survey, *, precision: str = "float32") -> tuple[Cluster, list[Change]]:
    """`old` updated with the measurements in `survey`, and the list of changes.

    Absent hosts and devices keep their values, as do prices, packet loss, shared links and host limits, which are not
    measured. Islands are recomputed and take the name of the old island that they overlap most. A link between a new
    and an absent host gets the worse of the two hosts' median latencies and bandwidths.

    Raises:
        UserError: a link cannot be estimated.
    """
    known = {device.name: device for device in old.devices}
    measured = [device_of(name, facts, precision, known.get(name)) for name, facts in survey.devices.items()]
    devices = [*measured, *(device for device in old.devices if device.name not in survey.devices)]
    kept = [host for host in old.hosts if host not in survey.hosts and any(device.host == host for device in devices)]
    hosts = [*survey.hosts, *kept]
    ways = _ways(old, survey, hosts)
    parts = find_islands(hosts, {pair: rule.bandwidth_bytes_per_s for pair, rule in ways.items()})
    merged = assemble(
        survey,
        name=old.name,
        devices=devices,
        memory={host: (survey.hosts.get(host) or old.hosts[host]).memory_bytes for host in hosts},
        islands=dict(zip(_names(old, parts, hosts), parts, strict=True)),
        ways=ways,
        within=_links(old).within_host,
    )
    limited = {name: _limits(old, host) if name in old.hosts else host for name, host in merged.hosts.items()}
    changes = [*_of_hosts(old, survey, kept), *_of_devices(old, measured, survey), *_of_links(old, survey)]
    return replace(merged, hosts=limited), changes


def _ways(old: Cluster, survey: Survey, hosts: Sequence[str]) -> dict[Pair, Rule]:
    """The link of every ordered pair of hosts: measured, else from the old file, else estimated."""
    known: dict[Pair, Rule] = {}
    pairs = [(a, b) for a in hosts for b in hosts if a != b]
    for a, b in pairs:
        before = _before(old, a, b)
        if (a, b) in survey.ways:
            known[a, b] = link_rule(survey.ways[a, b], before)
        elif before is not None:
            known[a, b] = before
    usual: dict[str, tuple[float, float]] = {}  # median (latency, bandwidth) of each host's links
    for host in hosts:
        if rules := [rule for pair, rule in known.items() if host in pair]:
            usual[host] = median(r.latency_s for r in rules), median(r.bandwidth_bytes_per_s for r in rules)
    return {(a, b): known.get((a, b)) or _worse(usual, a, b) for a, b in pairs}


def _before(old: Cluster, src: str, dst: str) -> Rule | None:
    """The old file's rule for a pair; None if it did not have both hosts."""
    if src not in old.hosts or dst not in old.hosts:
        return None
    found = _links(old).find(src, dst)
    return found[0] if found else None


def _worse(usual: Mapping[str, tuple[float, float]], a: str, b: str) -> Rule:
    some = [usual[host] for host in (a, b) if host in usual]
    if not some:
        hint = "measure them together, or write a new file with --out"
        raise UserError(f"nothing is known about the link from {a!r} to {b!r}", key="--update", hint=hint)
    return Rule(
        latency_s=max(latency for latency, _ in some), bandwidth_bytes_per_s=min(bandwidth for _, bandwidth in some)
    )


def _names(old: Cluster, parts: Sequence[Sequence[str]], hosts: Sequence[str]) -> list[str]:
    """For each island the name of the old one with the largest overlap, largest first; the others get fresh names."""
    overlaps = []
    for n, part in enumerate(parts):
        for island in old.islands:
            common = sum(host in old.hosts and old.hosts[host].island == island for host in part)
            if common:
                overlaps.append((-common, n, island))
    names: dict[int, str] = {}
    for _, n, island in sorted(overlaps):
        if n not in names and island not in names.values() and island not in hosts:
            names[n] = island
    fresh = (f"island-{n}" for n in range(len(parts) + len(old.islands) + len(hosts)))
    free = (name for name in fresh if name not in old.islands and name not in hosts)
    return [names.get(n) or next(free) for n in range(len(parts))]


def _limits(old: Cluster, new: Host) -> Host:
    """`new` with the old price and any user-written limits, meaning those that differ from the fastest link's rate."""
    was = old.hosts[new.name]
    up, down = fastest(_links(old))[new.name]
    return replace(
        new,
        price_per_hour=was.price_per_hour,
        up_bytes_per_s=max(was.up_bytes_per_s, new.up_bytes_per_s) if was.up_bytes_per_s != up else new.up_bytes_per_s,
        down_bytes_per_s=max(was.down_bytes_per_s, new.down_bytes_per_s)
        if was.down_bytes_per_s != down
        else new.down_bytes_per_s,
    )


def _links(cluster: Cluster) -> Links:
    if not isinstance(cluster.links, Links):
        raise TypeError("only a cluster that was read from a file can be updated")
    return cluster.links


# --------------------------------------------------------------------------------------------------------- changes


def _of_hosts(old: Cluster, survey: Survey, kept: Sequence[str]) -> Iterator[Change]:
    for host in survey.hosts:
        if host not in old.hosts:
            on = sum(device.host == host for device in survey.devices.values())
            yield Change(what=f"host {host}", before=None, after=f"{on} device{'s' * (on > 1)}")
    for host in kept:
        yield Change(what=f"host {host}", before="as it was", after=None)


def _of_devices(old: Cluster, measured: Sequence[Device], survey: Survey) -> Iterator[Change]:
    before: Mapping[str, Device] = {device.name: device for device in old.devices}
    for device in measured:
        was = before.get(device.name)
        spread = max((figure.spread for figure in survey.devices[device.name].flops.values()), default=0.0)
        if was is None:
            yield Change(what=f"device {device.name}", before=None, after=show_flops(device.flops))
        elif (share := device.flops / was.flops - 1.0) and abs(share) > max(NOTICED, spread):
            yield Change(
                what=f"device {device.name} speed",
                before=show_flops(was.flops),
                after=show_flops(device.flops),
                share=share,
            )


def _of_links(old: Cluster, survey: Survey) -> Iterator[Change]:
    for (a, b), way in survey.ways.items():
        was = _before(old, a, b)
        if was is None or a == b:
            continue
        now = link_rule(way)
        rate = now.bandwidth_bytes_per_s / was.bandwidth_bytes_per_s - 1.0
        if abs(rate) > max(NOTICED, way.bandwidth.spread):
            shown = [show_bandwidth(rule.bandwidth_bytes_per_s) for rule in (was, now)]
            yield Change(what=f"{a} → {b} bandwidth", before=shown[0], after=shown[1], share=rate)
        late = now.latency_s - was.latency_s
        if abs(late) > max(NOTICED * was.latency_s, NOTICED_S):
            shown = [show_latency(rule.latency_s) for rule in (was, now)]
            share = late / was.latency_s if was.latency_s else None
            yield Change(what=f"{a} → {b} latency", before=shown[0], after=shown[1], share=share)
