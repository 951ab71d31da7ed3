"""The members of a pool as the cluster that its planner is given."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace

from shoal.cluster import Cluster, Device, Host, Island, Links, Rule
from shoal.cluster.local import LOOPBACK, local
from shoal.core.world import Link, Peer


@dataclass(frozen=True, slots=True, kw_only=True)
class PoolMachine:
    """A member's device and host, and its links to the others. Names of hosts and islands are unique in the run."""

    device: Device
    host: Host
    links: Mapping[Peer, Link]

    @classmethod
    def of(cls, own: Cluster, me: Peer, links: Mapping[Peer, Link]) -> PoolMachine:
        """The member `me` of the cluster `own`, which describes this machine or all machines of the run."""
        device = own.device(me)
        host = own.host_of(me)
        host = replace(host, name=f"{own.peers[0]}.{host.name}", island=f"{own.peers[0]}.{host.island}.island")
        return cls(device=replace(device, host=host.name), host=host, links=links)


def assumed(peers: Collection[Peer]) -> Cluster:
    """A default cluster for members whose devices are not described."""
    cluster = local(len(peers))
    return replace(
        cluster, devices=tuple(replace(d, name=p) for d, p in zip(cluster.devices, sorted(peers), strict=True))
    )


def cluster_of(machines: Mapping[Peer, PoolMachine]) -> Cluster:
    """The members as a cluster. A host's uplink and downlink are no faster than its fastest link."""
    rules: dict[tuple[str, str], Rule] = {}
    within = LOOPBACK
    for machine in machines.values():
        for peer, link in machine.links.items():
            if peer in machines:
                rule = Rule(latency_s=link.latency_s, bandwidth_bytes_per_s=link.bandwidth_bytes_per_s)
                ends = machine.host.name, machines[peer].host.name
                if ends[0] == ends[1]:
                    within = rule
                else:
                    rules[ends] = rule

    def limited(host: Host) -> Host:
        outgoing = [rule.bandwidth_bytes_per_s for (source, _), rule in rules.items() if source == host.name]
        incoming = [rule.bandwidth_bytes_per_s for (_, target), rule in rules.items() if target == host.name]
        up = max(outgoing, default=LOOPBACK.bandwidth_bytes_per_s)
        down = max(incoming, default=LOOPBACK.bandwidth_bytes_per_s)
        return replace(
            host, up_bytes_per_s=min(up, host.up_bytes_per_s), down_bytes_per_s=min(down, host.down_bytes_per_s)
        )

    hosts = {machine.host.name: limited(machine.host) for _, machine in sorted(machines.items())}
    island = {name: host.island for name, host in hosts.items()}
    return Cluster(
        name="members",
        devices=tuple(machine.device for machine in machines.values()),
        hosts=hosts,
        islands={name: Island(name=name, number=n) for n, name in enumerate(dict.fromkeys(island.values()))},
        links=Links(island=island, within_host=within, rules=rules),
    )
