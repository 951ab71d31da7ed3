"""What a step costs at the prices of the cluster file, and in the unit of a job's ``plan.objective``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import permutations

from shoal.cluster import Cluster
from shoal.core.plan import Plan
from shoal.core.world import Peer
from shoal.errors import UserError
from shoal.job import Job

type LinkBytes = Mapping[tuple[Peer, Peer], float]


def hourly(cluster: Cluster, peers: Sequence[Peer]) -> float:
    """Dollars per hour for these devices and their hosts."""
    hosts = {cluster.device(peer).host for peer in peers}
    devices = sum(cluster.device(peer).price_per_hour for peer in peers)
    return devices + sum(cluster.hosts[host].price_per_hour for host in hosts)


def no_prices() -> UserError:
    """The error for the objective "dollars" on a cluster without prices."""
    hint = "write price_per_hour at hosts or devices, or price at links, into the cluster file"
    return UserError("the cluster has no prices", key="plan.objective", value="dollars", hint=hint)


def dollars_of(cluster: Cluster, plan: Plan, step_s: float, ways: LinkBytes) -> float | None:
    """Dollars per step for devices, hosts and traffic; None if the cluster has no prices."""
    rent = hourly(cluster, plan.peers) / 3600.0
    priced = any(cluster.link(a, b).price_per_byte for a in cluster.peers for b in cluster.peers if a != b)
    if not rent and not priced:
        return None
    return rent * step_s + sum(nbytes * cluster.link(*way).price_per_byte for way, nbytes in ways.items())


def step_cost(job: Job, cluster: Cluster, plan: Plan, step_s: float, ways: LinkBytes) -> float:
    """Seconds or dollars per step, whichever the job minimises.

    Raises:
        UserError: that is dollars, and the cluster has no prices.
    """
    if job.plan.objective == "time":
        return step_s
    if (dollars := dollars_of(cluster, plan, step_s, ways)) is None:
        raise no_prices()
    return dollars


def even_traffic(peers: Sequence[Peer], sent_bytes: float) -> LinkBytes:
    """The bytes on each link, if each of `peers` divides `sent_bytes` equally among the others."""
    return dict.fromkeys(permutations(peers, 2), sent_bytes / max(1, len(peers) - 1))
