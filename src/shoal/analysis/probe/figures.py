"""A survey's settings and results, as JSON-serialisable data.

Every measured number comes with its uncertainty, so that it can be compared with a later measurement.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields, replace
from typing import Any

from shoal.utils.deserialize import rebuilt

Pair = tuple[str, str]

PRECISIONS = ("float32", "bfloat16")


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The duration and precision of measurements.

    Args:
        seconds: time limit per link direction, from the first arrival; at least 25 round trips.
        nbytes: traffic limit per link direction.
        tolerance: a rate has converged when its 95 % interval is within this fraction of it.
        window: seconds for which a rate must be steady; at least 10 round trips.
        pings, ping_seconds: limits on the round trips per pair of hosts; the time limit applies only after 8.
        repeats: runs of each computation; the median is used.
        patience: seconds that a peer waits for the leader's next command.
    """

    seconds: float = 4.0
    nbytes: float = 1e9
    tolerance: float = 0.02
    window: float = 0.5
    pings: int = 20
    ping_seconds: float = 1.0
    repeats: int = 7
    patience: float = 3600.0


@dataclass(frozen=True, slots=True, kw_only=True)
class About:
    """A peer's description of itself.

    Args:
        host: the host's name.
        machine: equal for two peers if and only if they are on one host and share its links.
        physical: equal for two peers if their hosts share processors (containers, network namespaces).
        named: the user chose the host's name; otherwise it may be changed to make it unique.
        memory_bytes: the device's memory; None if it shares the host's.
        below_bytes: capacity of the offload tier, shared by the host's devices; 0 if unknown.
    """

    host: str
    machine: str
    physical: str
    kind: str = "cpu"
    named: bool = False
    memory_bytes: float | None = None
    host_memory_bytes: float = 0.0
    below_bytes: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Figure:
    """A measured number. `spread` is the half-width of its interval, as a share of it; 0 if all runs were equal."""

    value: float
    spread: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class DeviceFacts:
    """A measured device. `flops` maps a precision (``"float32"``) to the FLOP/s of a large matrix product.

    `below_bytes` and `below_bandwidth` (bytes/s; None if unusable) describe its offload tier.
    """

    host: str
    kind: str
    memory_bytes: float
    memory_bandwidth: Figure
    flops: Mapping[str, Figure]
    below_bytes: float = 0.0
    below_bandwidth: Figure | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class HostFacts:
    """A host. Its clock is `clock_offset_s` ahead of the leader's, give or take `clock_error_s`; None if unknown."""

    memory_bytes: float
    clock_offset_s: float | None = None
    clock_error_s: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Way:
    """A measured link, from one host to another or between two devices of a host.

    Args:
        latency_s: half the median round trip; the two directions cannot be separated.
        least_latency_s: half the shortest round trip.
        jitter_s: one-way standard deviation, from the round trips' quartiles, assuming both directions vary equally.
        bandwidth: payload bytes/s.
        settled: whether the rate converged before the time or traffic limit.
        nbytes, seconds: traffic and duration of the bandwidth measurement.
    """

    latency_s: float
    least_latency_s: float
    jitter_s: float
    pings: int
    bandwidth: Figure
    settled: bool
    nbytes: int
    seconds: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Survey:
    """All measurements. `ways` has the link of every ordered pair of different hosts, and (host, host) for links
    within a host. `leader` is the host with the reference clock."""

    leader: str
    devices: Mapping[str, DeviceFacts]
    hosts: Mapping[str, HostFacts]
    ways: Mapping[Pair, Way] = field(default_factory=dict)
    seconds: float = 0.0
    nbytes: int = 0

    def to_json(self) -> dict[str, Any]:
        """As plain data; links become a list of objects with ``from`` and ``to``."""
        raw = asdict(self)
        raw["ways"] = [{"from": src, "to": dst, **asdict(way)} for (src, dst), way in self.ways.items()]
        return raw

    @classmethod
    def from_json(cls, raw: Mapping[str, Any]) -> Survey:
        """The inverse of `to_json`. Extra keys are ignored."""
        ways = {(way.pop("from"), way.pop("to")): rebuilt(Way, way) for way in map(dict, raw["ways"])}
        own = {each.name: raw[each.name] for each in fields(cls) if each.name != "ways"}
        return replace(rebuilt(cls, own), ways=ways)
