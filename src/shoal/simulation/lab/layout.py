"""What the hosts of a lab are told of their cluster: addresses, routes, packets' lengths and buffers."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from shoal.cluster import Cluster
from shoal.errors import UserError
from shoal.simulation.lab.namespaces import DEVICE
from shoal.simulation.lab.nat import Kind, outside

MOST_HOSTS = 250
"""One process moves all packets, and every host has a device and a descriptor in it."""
PACKET_SECONDS = 0.002
"""What a packet may take on its link, where that allows at least `SHORTEST` bytes: long packets cost the switch less,
short ones keep a message from waiting for another's packet."""
SHORTEST, LONGEST = 1500, 65_000
MEETING_PORT = 29500
"""Where the workers of a lab meet, at the first one's host: all ports there are free."""
LEAST_BUFFER = 4 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """How the lab's routers and hosts behave, beyond what a cluster file says.

    Args:
        queue_s: seconds' worth of packets that wait before an uplink, a link and a downlink; what exceeds it is
            dropped.
        congestion: TCP's congestion control; None is this system's default.
        sysctls: (name, value) of further settings of the hosts' networks: ("net.ipv4.tcp_slow_start_after_idle", "0").
        seed: of losses and jitter.
        routers: (host, kind of router) of those behind one: see `shoal.simulation.lab.nat`.
    """

    queue_s: float = 0.2
    congestion: str | None = None
    sysctls: tuple[tuple[str, str], ...] = ()
    seed: int = 0
    routers: tuple[tuple[str, Kind], ...] = ()


def addresses(cluster: Cluster) -> dict[str, tuple[str, str]]:
    """Host → its IPv4 and its IPv6 address."""
    hosts = list(cluster.hosts)
    if len(hosts) > MOST_HOSTS:
        hint = "rehearse it in virtual time (shoal simulate)"
        raise UserError(f"a lab has at most {MOST_HOSTS} hosts", value=len(hosts), hint=hint)
    return {host: (f"10.77.0.{n}", f"fd77::{n:x}") for n, host in enumerate(hosts, start=1)}


def packet_bytes(bytes_per_s: float) -> int:
    """The longest IP packet on a link of this rate."""
    return round(min(max(bytes_per_s * PACKET_SECONDS, SHORTEST), LONGEST))


def rate(cluster: Cluster, src: str, dst: str) -> float:
    """The most that goes from host `src` to host `dst`, in IP bytes/s."""
    ends = cluster.hosts[src].up_bytes_per_s, cluster.hosts[dst].down_bytes_per_s
    return min(*ends, cluster.links[src, dst].bandwidth_bytes_per_s)


def route(address: str, mtu: int, congestion: str | None) -> str:
    """The command of ``ip -batch`` that limits packets to `address`.

    A route may name any congestion control of this system; a namespace as a whole only those that all users may have.
    """
    return f"route replace {address} dev {DEVICE} mtu {mtu}" + (f" congctl {congestion}" if congestion else "")


def commands(cluster: Cluster, host: str, congestion: str | None, *, routed: Collection[str] = ()) -> list[str]:
    """Interface, addresses, and a route to every other host with the length of packets that its rate asks for."""
    at = addresses(cluster)
    v4, v6 = at[host]
    found = [
        "link set lo up",
        f"link set {DEVICE} mtu {LONGEST} txqueuelen 1000 up",
        f"addr add {v4}/24 dev {DEVICE}",
        f"addr add {v6}/64 dev {DEVICE} nodad",
    ]
    for other, both in at.items():
        if other != host:
            # Both ends keep to the slower direction: a TCP connection has one segment size.
            mtu = packet_bytes(min(rate(cluster, host, other), rate(cluster, other, host)))
            reached = (*both, outside(both[0])) if other in routed else both
            found += [route(address, mtu, congestion) for address in reached]
    return found


def sysctls(cluster: Cluster, host: str, settings: Settings) -> list[tuple[str, str]]:
    """TCP buffers that fill the longest and fastest way, its queue included; the default ends at 4 MB.

    Raises:
        UserError: a setting is not one of networks.
    """
    need = 0.0
    for other in cluster.hosts:
        if other != host:
            there, back = cluster.links[host, other], cluster.links[other, host]
            fastest = max(rate(cluster, host, other), rate(cluster, other, host))
            need = max(need, fastest * (there.latency_s + back.latency_s + settings.queue_s))
    most = max(LEAST_BUFFER, 4 * round(need))  # half of a buffer is bookkeeping
    return [
        ("ipv4/tcp_rmem", f"4096 131072 {most}"),
        ("ipv4/tcp_wmem", f"4096 65536 {most}"),
        ("ipv4/tcp_no_metrics_save", "1"),  # what one connection found out does not colour the next
        *((_path(name), value) for name, value in settings.sysctls),
    ]


def _path(name: str) -> str:
    """Where a setting is under ``/proc/sys/net``."""
    first, *rest = name.split(".")
    if first != "net" or not all(rest) or not rest:
        raise UserError("a lab has no such setting", value=name, hint="write one of sysctl's that begin with net.")
    return "/".join(rest)
