"""Adapts a data-parallel plan to the current members.

The result is a pure function of the initial plan and of information that all members share, so all of them, including
joiners, compute the same plan.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace

from shoal.core.plan import Plan, Route, split
from shoal.core.world import Members, Peer
from shoal.errors import PeerLost


def remaining(plan: Plan, members: Members, rebalance: Callable[[Mapping[Peer, int]], dict[Peer, int]] = dict) -> Plan:
    """`plan` without departed devices, with a replica for each joiner, and with the batch divided among `members`.

    Args:
        rebalance: turns equal shares into those that the members get.

    Raises:
        PeerLost: training cannot continue without a member that has left.
    """
    gone = [device for device in plan.peers if device not in members.peers]
    idle = sum(not route.share for route in plan.routes)  # the first ones are parameter servers
    if gone and (plan.pipelined or len(members.peers) <= idle):
        why = "it has left, and held a part of the model" if plan.pipelined else "it was the last worker that computed"
        raise PeerLost(gone[0], members.since, why)
    batch = sum(route.share for route in plan.routes)
    even = split(batch, members.peers[idle:])
    shares = dict.fromkeys(members.peers[:idle], 0) | rebalance(even)
    known = {route.name: route for route in plan.routes}
    new = [peer for peer in shares if peer not in known]
    routes = [known.get(peer) or _like(plan.routes[-1], peer) for peer in shares]
    island = {peer: plan.island[peer] for peer in shares if peer in plan.island}
    if plan.island:  # a joiner's location is unknown, so it gets its own island
        island |= {peer: max(plan.island.values()) + n for n, peer in enumerate(new, start=1)}
    return replace(plan, routes=tuple(replace(r, share=shares[r.name]) for r in routes), island=island)


def _like(route: Route, peer: Peer) -> Route:
    """A copy of the one-device `route` on `peer`."""
    return replace(route, name=peer, segments=tuple(replace(s, device=peer) for s in route.segments))
