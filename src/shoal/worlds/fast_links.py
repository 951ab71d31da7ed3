"""Which peers exchange tensors through torch.distributed, and what that means for the cost of their links.

A *site* is a host of the cluster, or an island whose links are all fast. The peers of a site that have the same kind
of device form a *fast group*, with NCCL between GPUs. Gloo between CPUs must be asked for: it copies through loopback
TCP like Shoal's own transport, and costs more processor time for all but very large tensors.

Neither backend authenticates or encrypts. A group therefore spans machines only within a fast island, in a run that
uses TCP on any port, and otherwise listens on loopback. It never spans the hosts of a lab, because NCCL would use
shared memory instead of their shaped links.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from itertools import permutations

from shoal.cluster import Cluster, Link, Links, Rule
from shoal.cluster.file import WithinHost
from shoal.cluster.local import LOOPBACK
from shoal.core.world import Peer
from shoal.job import Job
from shoal.utils.text import plural

PLAIN = "tcp"
"""The transport with which the user has waived encryption."""
OVER_TCP = ("streams", PLAIN)
FAST = Rule(latency_s=2e-3, bandwidth_bytes_per_s=1e9)
"""The slowest link between the hosts of a site: what 10 Gbps Ethernet delivers, with time for agreeing on the order."""
FAST_WITHIN_HOST = Rule(latency_s=10e-3, bandwidth_bytes_per_s=125e6)
"""A cluster that states a slower link within a host describes a network, not a bus."""
STAGED = Rule(latency_s=1e-4, bandwidth_bytes_per_s=2e9)
"""An assumed limit for tensors that pass from a GPU through host memory and loopback TCP."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Site:
    """Where a peer may use fast links.

    Args:
        name: equal for peers between which all links are fast.
        gloo: CPUs use them too.
        trusted: the network between machines may carry unauthenticated traffic.
    """

    name: str = ""
    gloo: bool = False
    trusted: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """What a peer publishes at the rendezvous, so that all peers derive the same groups.

    Args:
        machine: equal for peers that reach each other over loopback.
        gpu: identifies its GPU; empty on a CPU.
        nccl: its torch has NCCL for that GPU.
        backend: the one that it could use on a fast link; empty if none.
        trusted: it may use that backend across machines.
    """

    machine: str
    site: str = ""
    gpu: str = ""
    nccl: bool = False
    backend: str = ""
    trusted: bool = False

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> Facts:
        return cls(**json.loads(text))


def fast_groups(facts: Mapping[Peer, Facts]) -> list[tuple[Peer, ...]]:
    """The fast groups of a run, sorted. Workers that share a GPU are in none, since NCCL refuses them."""
    users = Counter(one.gpu for one in facts.values())
    confined = {one.site for one in facts.values() if not one.trusted}
    groups: dict[tuple[str, str, str], list[Peer]] = {}
    for peer, one in sorted(facts.items()):
        if one.backend and (not one.gpu or users[one.gpu] == 1):
            groups.setdefault((one.site, one.backend, one.machine if one.site in confined else ""), []).append(peer)
    return [tuple(group) for group in groups.values() if len(group) > 1]


def is_secluded(facts: Mapping[Peer, Facts]) -> bool:
    """Whether these peers are on one machine or in one fast island, where their traffic may be plain."""
    is_island = len({one.site for one in facts.values()}) == 1 and all(one.trusted for one in facts.values())
    return is_island or len({one.machine for one in facts.values()}) == 1


def describe(facts: Mapping[Peer, Facts], transport: str) -> str:
    """The paths between these peers, for the user."""
    groups = fast_groups(facts)
    names = {"nccl": "NCCL", "gloo": "Gloo"}
    parts = []
    for group in groups:
        members = ", ".join(group) if len(group) < 5 else plural(len(group), "worker")
        parts.append(f"{names[facts[min(group)].backend]} between {members}")
    if not groups or len(groups[0]) < len(facts):
        rest = ordinary_path(transport, gpus=any(one.gpu for one in facts.values()))
        parts.append(f"otherwise {rest}" if groups else rest)
    return "; ".join(parts)


def ordinary_path(transport: str, *, gpus: bool) -> str:
    """The path of links that are not fast, for the user."""
    name = {"streams": "TCP", PLAIN: "unencrypted TCP"}.get(transport, transport)
    return name + (" through host memory" if gpus else "")


def site_of(job: Job, cluster: Cluster, peer: Peer, *, emulated: bool = False) -> Site | None:
    """The site of `peer` in a run of `job`; None, for all peers alike, if the run uses no fast links.

    Args:
        emulated: the hosts are those of a lab.
    """
    if not _allowed(job):
        return None
    trusted = job.run.transport in OVER_TCP and not emulated
    return site_in(cluster, peer, gloo=job.run.fast_links == "always", trusted=trusted)


def site_in(cluster: Cluster, peer: Peer, *, gloo: bool, trusted: bool) -> Site:
    """The largest site of `peer` that the links of `cluster` allow. Other arguments as for `Site`."""
    host = cluster.host_of(peer)
    island = [name for name, other in cluster.hosts.items() if other.island == host.island]
    if not _is_fast(cluster.links[host.name, host.name], FAST_WITHIN_HOST):
        name = f"device {peer}"
    elif trusted and _is_fast_island(cluster, island):
        name = f"island {host.island}"
    else:
        name = f"host {host.name}"
    return Site(name=name, gloo=gloo, trusted=trusted)


def site_of_member(job: Job) -> Site | None:
    """The site of a worker in an elastic run, which is its host; None if the run uses no fast links."""
    return None if job.run.fast_links == "never" else Site(gloo=job.run.fast_links == "always")


def priced(job: Job, cluster: Cluster, *, shared_gpus: bool = False) -> Cluster:
    """`cluster` with the link within a host as the GPUs of `job` will use it.

    A stated link is capped at `STAGED` if any tensors on it pass through host memory. The assumed loopback link of a
    local cluster becomes that of a cluster file if all of them go through NCCL.

    Args:
        shared_gpus: several workers use one GPU.
    """
    kinds: dict[str, list[str]] = {}
    for device in cluster.devices:
        kinds.setdefault(device.host, []).append(device.kind)
    with_gpus = [set(each) for each in kinds.values() if len(each) > 1 and set(each) != {"cpu"}]
    if not with_gpus or not isinstance(cluster.links, Links):
        return cluster
    link = cluster.links.within_host
    if shared_gpus or not _allowed(job) or any(each != {"cuda"} for each in with_gpus):
        bandwidth = min(link.bandwidth_bytes_per_s, STAGED.bandwidth_bytes_per_s)
        link = replace(link, latency_s=max(link.latency_s, STAGED.latency_s), bandwidth_bytes_per_s=bandwidth)
    elif link is LOOPBACK:
        link = replace(link, bandwidth_bytes_per_s=WithinHost().bandwidth)
    return replace(cluster, links=replace(cluster.links, within_host=link))


def _allowed(job: Job) -> bool:
    """A process group does not survive the loss of a rank, so its workers must fail together."""
    return job.run.fast_links != "never" and job.run.on_failure == "stop"


def _is_fast_island(cluster: Cluster, hosts: Sequence[str]) -> bool:
    ports = (min(cluster.hosts[name].up_bytes_per_s, cluster.hosts[name].down_bytes_per_s) for name in hosts)
    links = (cluster.links[pair] for pair in permutations(hosts, 2))
    return min(ports) >= FAST.bandwidth_bytes_per_s and all(_is_fast(link, FAST) for link in links)


def _is_fast(link: Link, slowest: Rule) -> bool:
    enough = link.bandwidth_bytes_per_s >= slowest.bandwidth_bytes_per_s
    return enough and link.latency_s <= slowest.latency_s and not link.loss
