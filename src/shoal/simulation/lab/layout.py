"""The network configuration of a lab's hosts: addresses, routes, MTUs and TCP buffers."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from shoal.cluster import Cluster
from shoal.errors import UserError
from shoal.simulation.lab.namespaces import DEVICE
from shoal.simulation.lab.nat import Kind, outside

MOST_HOSTS = 250
"""One process moves all packets, and needs a device and a file descriptor per host."""
PACKET_SECONDS = 0.002
"""Target transmission time of a packet, within the MTU limits below. Long packets cost the switch less; short ones
keep a message from waiting behind another's packet."""
SHORTEST, LONGEST = 1500, 65_000
MEETING_PORT = 29500
"""The rendezvous port on the first host. All ports are free in a new namespace."""
LEAST_BUFFER = 4 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """Settings of a lab beyond the cluster file.

    Args:
        queue_s: depth of the queue before each uplink, link and downlink, in seconds; excess packets are dropped.
        congestion: TCP's congestion control; None is this system's default. On slowed-down links prefer ``"cubic"``:
            BBR almost stops sending for 0.2 s and a round trip every ten seconds.
        sysctls: further network settings as (name, value), such as ("net.ipv4.tcp_slow_start_after_idle", "0").
        seed: for packet loss and jitter.
        routers: (host, kind of NAT) for the hosts behind one: see `shoal.simulation.lab.nat`.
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
        hint = "simulate the run instead (shoal simulate)"
        raise UserError(f"a lab has at most {MOST_HOSTS} hosts", value=len(hosts), hint=hint)
    return {host: (f"10.77.0.{n}", f"fd77::{n:x}") for n, host in enumerate(hosts, start=1)}


def packet_bytes(bytes_per_s: float) -> int:
    """The MTU for a link of this rate."""
    return round(min(max(bytes_per_s * PACKET_SECONDS, SHORTEST), LONGEST))


def rate(cluster: Cluster, src: str, dst: str) -> float:
    """The bottleneck bandwidth from host `src` to host `dst`, in IP bytes/s."""
    ends = cluster.hosts[src].up_bytes_per_s, cluster.hosts[dst].down_bytes_per_s
    return min(*ends, cluster.links[src, dst].bandwidth_bytes_per_s)


def route(address: str, mtu: int, congestion: str | None) -> str:
    """The ``ip -batch`` command that sets the MTU and congestion control of the route to `address`.

    A route may use any congestion control of this system; a namespace only those allowed to unprivileged users.
    """
    return f"route replace {address} dev {DEVICE} mtu {mtu}" + (f" congctl {congestion}" if congestion else "")


def commands(cluster: Cluster, host: str, congestion: str | None, *, routed: Collection[str] = ()) -> list[str]:
    """The ``ip -batch`` commands for a host: interface, addresses, and a route with its own MTU to every other host."""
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
    """A host's sysctls. TCP buffers cover the largest bandwidth-delay product, queue included; Linux stops at 4 MB.

    Raises:
        UserError: a setting is not under ``net``.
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
        ("ipv4/tcp_no_metrics_save", "1"),  # one connection's metrics must not affect the next
        *((_path(name), value) for name, value in settings.sysctls),
    ]


def _path(name: str) -> str:
    """Where a setting is under ``/proc/sys/net``."""
    first, *rest = name.split(".")
    if first != "net" or not all(rest) or not rest:
        raise UserError("a lab has no such setting", value=name, hint="write a sysctl name that begins with net.")
    return "/".join(rest)
