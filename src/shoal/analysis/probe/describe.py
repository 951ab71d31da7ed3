"""Converts a survey to a `Cluster`, and to a cluster file with comments on each number's uncertainty.

To keep the file readable, each island has one rule and each pair of islands one per direction. A pair of hosts gets its
own rule only if it clearly differs. Numbers are rounded to three digits, more than a shared network justifies.
"""

from __future__ import annotations

import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from statistics import median, mode

from shoal import cluster as clusters
from shoal.analysis.probe.figures import DeviceFacts, Pair, Survey, Way
from shoal.cluster import Cluster, Device, Host, Island, Links, Rule
from shoal.cluster.islands import find_islands
from shoal.cluster.links import fastest
from shoal.utils.schema import comment
from shoal.utils.text import clock, plural
from shoal.utils.units import show_bandwidth, show_bytes, show_flops, show_latency

CLEARLY = 0.1
"""A pair of hosts that differs by more than this share (and by more than its own spread) gets a rule of its own."""
SMALL_LATENCY_S, SMALL_JITTER_S = 2e-4, 5e-4
"""Smaller differences are attributed to process scheduling, not the network."""
ASSUMED_WITHIN_HOST = Rule(latency_s=10e-6, bandwidth_bytes_per_s=10e9)


def to_cluster(survey: Survey, *, name: str = "measured", precision: str = "float32") -> Cluster:
    """The cluster that was measured, with islands called ``island-0``, ``island-1``, …

    Args:
        precision: the dtype whose speed is recorded for each device; if it was not measured, the first that was.
    """
    ways = {pair: link_rule(way) for pair, way in survey.ways.items() if pair[0] != pair[1]}
    found = find_islands(list(survey.hosts), {pair: rule.bandwidth_bytes_per_s for pair, rule in ways.items()})
    return assemble(
        survey,
        name=name,
        devices=[device_of(peer, facts, precision) for peer, facts in survey.devices.items()],
        memory={host: facts.memory_bytes for host, facts in survey.hosts.items()},
        islands={f"island-{n}": hosts for n, hosts in enumerate(found)},
        ways=ways,
        within=ASSUMED_WITHIN_HOST,
    )


def assemble(
    survey: Survey,
    *,
    name: str,
    devices: Sequence[Device],
    memory: Mapping[str, float],
    islands: Mapping[str, Sequence[str]],
    ways: Mapping[Pair, Rule],
    within: Rule,
) -> Cluster:
    """Build the cluster with as few link rules as possible.

    Args:
        memory: host → bytes.
        islands: name → hosts.
        ways: the link of every ordered pair of different hosts, measured or not.
        within: the link between two devices of a host, if `survey` has none.
    """
    island = {host: name for name, hosts in islands.items() for host in hosts}
    within_island, rules = {}, {}
    for here, hosts in islands.items():
        for there, others in islands.items():
            pairs = [(a, b) for a in hosts for b in others if a != b]
            if not pairs:
                continue
            common = _common([ways[pair] for pair in pairs])
            if here == there:
                within_island[here] = common
            else:
                rules[here, there] = common
            for pair in pairs:
                spread = survey.ways[pair].bandwidth.spread if pair in survey.ways else 0.0
                if _differs(ways[pair], common, spread):
                    rules[pair] = replace(ways[pair], shared=False)
    within_host = _within_host(survey) or within
    links = Links(island=island, within_host=within_host, within_island=within_island, rules=rules)
    return Cluster(
        name=name,
        devices=tuple(devices),
        hosts={
            host: Host(
                name=host,
                island=island[host],
                up_bytes_per_s=up,
                down_bytes_per_s=down,
                memory_bytes=_whole_mebibytes(memory[host]),
            )
            for host, (up, down) in fastest(links).items()
        },
        islands={name: Island(name=name, number=n) for n, name in enumerate(islands)},
        links=links,
    )


def link_rule(way: Way, old: Rule | None = None) -> Rule:
    """The rule for a measured link. Price, packet loss and sharing are not measured and come from `old`.

    Jitter is recorded only if it exceeds scheduling noise.
    """
    latency = rounded(way.latency_s)
    noticed = way.pings >= 10 and way.jitter_s > max(CLEARLY * way.latency_s, SMALL_JITTER_S)
    known = old or Rule(latency_s=latency, bandwidth_bytes_per_s=1.0)
    return replace(
        known,
        latency_s=latency,
        bandwidth_bytes_per_s=_rounded_bits(way.bandwidth.value),
        jitter_s=rounded(way.jitter_s) if noticed and latency else 0.0,
    )


def _within_host(survey: Survey) -> Rule | None:
    """The rule between two devices of a host, over all hosts that have two; None if none has."""
    found = [link_rule(way) for (a, b), way in survey.ways.items() if a == b]
    return replace(_common(found), jitter_s=0.0) if found else None


def device_of(name: str, facts: DeviceFacts, precision: str, old: Device | None = None) -> Device:
    """The entry for a measured device. What was not measured comes from `old`."""
    speed = facts.flops.get(precision) or next(iter(facts.flops.values()))
    below, way = 0.0, 0.0  # use the defaults
    if facts.below_bandwidth is not None:
        below, way = _whole_mebibytes(facts.below_bytes), rounded(facts.below_bandwidth.value)
    elif old is not None and old.kind == facts.kind:
        below, way = old.below_bytes, old.below_bandwidth_bytes_per_s
    return Device(
        name=name,
        host=facts.host,
        kind=facts.kind,
        flops=rounded(speed.value),
        memory_bytes=_whole_mebibytes(facts.memory_bytes),
        memory_bandwidth_bytes_per_s=rounded(facts.memory_bandwidth.value),
        price_per_hour=0.0 if old is None else old.price_per_hour,
        below_bytes=below,
        below_bandwidth_bytes_per_s=way,
        pass_time_s=0.0 if old is None else old.pass_time_s,
    )


def rounded(value: float) -> float:
    """`value` with three significant digits."""
    return float(f"{value:.3g}")


def _rounded_bits(bytes_per_s: float) -> float:
    """Round a bandwidth to three digits in bits/s, the unit of the file."""
    return rounded(8.0 * bytes_per_s) / 8.0


def _whole_mebibytes(nbytes: float) -> float:
    return float(max(1, int(nbytes) >> 20) << 20)


def _common(rules: Sequence[Rule]) -> Rule:
    """One rule for all of `rules`: the median of measured fields and the mode of user-written ones."""
    return Rule(
        latency_s=rounded(median(rule.latency_s for rule in rules)),
        bandwidth_bytes_per_s=_rounded_bits(median(rule.bandwidth_bytes_per_s for rule in rules)),
        jitter_s=rounded(median(rule.jitter_s for rule in rules)),
        shared=mode(rule.shared for rule in rules),
        price_per_byte=mode(rule.price_per_byte for rule in rules),
        loss=mode(rule.loss for rule in rules),
    )


def _differs(rule: Rule, common: Rule, spread: float) -> bool:
    if (rule.price_per_byte, rule.loss) != (common.price_per_byte, common.loss):
        return True
    bandwidth = abs(rule.bandwidth_bytes_per_s / common.bandwidth_bytes_per_s - 1.0)
    latency = abs(rule.latency_s - common.latency_s)
    return bandwidth > max(CLEARLY, spread) or latency > max(CLEARLY * common.latency_s, SMALL_LATENCY_S)


# ------------------------------------------------------------------------------------------------------------ text


def as_text(cluster: Cluster, survey: Survey, *, when: str) -> str:
    """`cluster` as a cluster file, with a comment on the uncertainty of every measured number.

    Args:
        survey: the latest survey; anything that it does not cover comes from an older file.
        when: the date and time, for the first line.
    """
    blocks = clusters.dump(cluster).split("\n", 1)[1].split("\n\n")
    said = [_commented(block, cluster, survey) for block in blocks]
    return "\n".join([*comment(_head(cluster, survey, when)), "", "\n\n".join(said)])


def _head(cluster: Cluster, survey: Survey, when: str) -> str:
    kept = [host for host in cluster.hosts if host not in survey.hosts]
    lines = [
        f"Measured by shoal probe on {when}: {plural(len(survey.devices), 'device')} on"
        f" {plural(len(survey.hosts), 'host')}, in {clock(survey.seconds)},"
        f" with {show_bytes(survey.nbytes)} of traffic.",
        "Latencies are half the median round trip. Bandwidths are payload rates, about 5 % below the wire rate, each"
        " measured alone: contention between pairs and packet loss were not measured.",
        "Speeds are those of large matrix products; a model attains less, often a third to a half.",
        "± is the half-width of a 95 % interval for bandwidths, and of the middle half of the runs for devices.",
    ]
    if clocks := _clocks(survey):
        lines.append(f"Clock offsets from {survey.leader}, in milliseconds: {clocks}.")
    if kept:
        lines.append(f"Kept from an older file, not measured now: {', '.join(kept)}.")
    return "\n".join(lines)


def _clocks(survey: Survey) -> str:
    """The clock offset and maximum error of each host but the leader."""
    told = []
    for host, facts in survey.hosts.items():
        if host != survey.leader and facts.clock_offset_s is not None and facts.clock_error_s is not None:
            told.append(f"{host} {1e3 * facts.clock_offset_s:+.3g} ±{1e3 * facts.clock_error_s:.2g}")
    return ", ".join(told)


def _commented(block: str, cluster: Cluster, survey: Survey) -> str:
    table = tomllib.loads(block)
    match table:
        case {"device": [{"name": name}]} if name in survey.devices:
            text = _of_device(survey.devices[name])
        case {"island": [{"name": name, "latency": _}]}:
            text = _of_links(name, name, cluster, survey)
        case {"link": [{"from": src, "to": dst}]}:
            text = _of_links(src, dst, cluster, survey)
        case {"defaults": {"within_host": _}}:
            inside = sum(a == b for a, b in survey.ways)
            text = f"Measured on {inside} of {len(survey.hosts)} hosts." if inside else "Assumed."
        case _:
            return block
    return "\n".join([*comment(text), block])


def _of_device(facts: DeviceFacts) -> str:
    speeds = [f"{precision} {show_flops(rounded(f.value))} ±{f.spread:.1%}" for precision, f in facts.flops.items()]
    way = "assumed" if facts.below_bandwidth is None else f"±{facts.below_bandwidth.spread:.1%}"
    return f"{', '.join(speeds)}; memory ±{facts.memory_bandwidth.spread:.1%}; offload bandwidth {way}"


def _of_links(src: str, dst: str, cluster: Cluster, survey: Survey) -> str:
    """The comment on the rule between two hosts or islands, covering both directions."""
    sides = {place: [h.name for h in cluster.hosts.values() if place in (h.name, h.island)] for place in (src, dst)}
    pairs = [(a, b) for a in sides[src] for b in sides[dst] if a != b]
    pairs += [(b, a) for a, b in pairs if (b, a) not in pairs]
    ways = [survey.ways[pair] for pair in pairs if pair in survey.ways]
    if not ways:
        return "Not measured now: kept from the older file, or estimated from the slower end's links."
    rates, trips = [way.bandwidth.value for way in ways], [way.latency_s for way in ways]
    unsure = sum(not way.settled for way in ways)
    parts = [
        f"{show_bandwidth(rounded(min(rates)))} to {show_bandwidth(rounded(max(rates)))}"
        f" ±{max(way.bandwidth.spread for way in ways):.1%}",
        f"{show_latency(rounded(min(trips)))} to {show_latency(rounded(max(trips)))}",
        f"{len(ways)} of {len(pairs)} directions measured",
    ]
    if unsure:
        parts.append(f"{unsure} did not converge within the limit")
    return ", ".join(parts)
