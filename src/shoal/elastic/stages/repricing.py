"""Adapts a plan's prediction to other devices, speeds and links, without running the planner."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from itertools import permutations

from shoal.cluster import Cluster
from shoal.core.plan import Plan, Prediction
from shoal.core.world import Peer


def speeds_differ(plan: Plan, assumed: Cluster, cluster: Cluster) -> bool:
    """Whether `cluster` has another speed for a device than `assumed`, which the plan's prediction is for."""
    present = [peer for peer in plan.peers if peer in cluster.peers]
    changed = any(cluster.device(peer).flops != assumed.device(peer).flops for peer in present)
    return changed and plan.prediction is not None


def changed_links(before: Cluster, after: Cluster) -> list[tuple[Peer, Peer]]:
    """The links that both clusters have, and in which they differ."""

    def properties(cluster: Cluster, ends: tuple[Peer, Peer]) -> tuple[float, float]:
        link = cluster.link(*ends)
        return link.latency_s, link.bandwidth_bytes_per_s

    common = [peer for peer in after.peers if peer in before.peers]
    return [ends for ends in permutations(common, 2) if properties(before, ends) != properties(after, ends)]


def relinked(plan: Plan, assumed: Cluster, cluster: Cluster) -> Plan:
    """`plan` on the links of `cluster` instead of `assumed`. A member sends at the rate of its narrowest link, and the
    step changes by as much as the longest sending does."""
    before = plan.prediction
    if before is None or len(plan.peers) < 2:
        return plan

    def narrowest(each: Cluster, peer: Peer) -> float:
        return min(each.link(peer, to).bandwidth_bytes_per_s for to in plan.peers if to != peer)

    loads = dict(before.loads)
    for peer in plan.peers:
        slowdown = narrowest(assumed, peer) / narrowest(cluster, peer)
        loads[peer] = replace(loads[peer], send_s=slowdown * loads[peer].send_s)
    added_s = max(load.send_s for load in loads.values()) - max(load.send_s for load in before.loads.values())
    step_s = max(before.step_s + added_s, *(load.compute_s for load in loads.values()))
    return replace(plan, prediction=replace(before, step_s=step_s, loads=loads))


def reassigned(plan: Plan, assumed: Cluster, holder: Mapping[Peer, Peer], cluster: Cluster) -> Plan:
    """The same stages on other devices of `cluster`. The prediction is scaled by the change of the bottleneck."""
    before = plan.prediction
    if all(role == peer for role, peer in holder.items()) and not speeds_differ(plan, assumed, cluster):
        return plan
    assert before is not None
    speed = {role: cluster.device(peer).flops / assumed.device(role).flops for role, peer in holder.items()}
    loads = {holder[r]: replace(before.loads[r], compute_s=before.loads[r].compute_s / speed[r]) for r in holder}
    moved = replace(
        plan,
        routes=tuple(
            replace(route, segments=tuple(replace(s, device=holder[s.device]) for s in route.segments))
            for route in plan.routes
        ),
        blocks=tuple(replace(b, owners=b.owners and tuple(sorted(holder[p] for p in b.owners))) for b in plan.blocks),
        island={peer: cluster.island_of(peer) for peer in sorted(holder.values())},
        codecs={">".join(holder[end] for end in link.split(">")): codec for link, codec in plan.codecs.items()},
    )
    after = replace(before, loads=loads)
    ratio = _bottleneck_s(moved, after, cluster) / _bottleneck_s(plan, before, assumed)
    return replace(moved, prediction=replace(after, step_s=before.step_s * ratio))


def _bottleneck_s(plan: Plan, prediction: Prediction, cluster: Cluster) -> float:
    """The time that the busiest device or link needs for a step."""
    links = [each for route in plan.routes for each in route.link_bytes(route.share).items()]
    dense = sum(nbytes for _, nbytes in links)
    compression = min(1.0, sum(load.sent_bytes for load in prediction.loads.values()) / dense) if dense else 1.0
    sending = [cluster.seconds(*ends, compression * nbytes) for ends, nbytes in links]
    return max([1e-12, *sending, *(load.compute_s for load in prediction.loads.values())])
