"""The plan of whoever takes part, when somebody has come or gone.

A pure function of the plan that the run began with and of what all members know, so that all of them, newcomers too,
make the same.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from shoal.core.plan import Plan, Route, split
from shoal.core.world import Members, Peer
from shoal.errors import PeerLost
from shoal.runtime.worker.omnilearn import by_speed


def remaining(plan: Plan, members: Members, speeds: Mapping[Peer, float] | None = None) -> Plan:
    """`plan` for `members`: without the devices that are gone, and with routes for those that it has never heard of.
    All share the samples out anew.

    Args:
        speeds: samples per second of each, where they were measured: who is faster gets more. None: all get as many.

    Raises:
        PeerLost: the others cannot go on without one of them.
    """
    gone = [device for device in plan.peers if device not in members.peers]
    idle = sum(not route.share for route in plan.routes)  # the first ones hold parameters for the others
    if gone and (plan.pipelined or len(members.peers) <= idle):
        why = "it has left, and held a part of the model" if plan.pipelined else "it has left, and nobody else computes"
        raise PeerLost(gone[0], members.since, why)
    batch = sum(route.share for route in plan.routes)
    even = split(batch, members.peers[idle:])
    shares = dict.fromkeys(members.peers[:idle], 0) | (by_speed(even, speeds) if speeds else even)
    known = {route.name: route for route in plan.routes}
    new = [peer for peer in shares if peer not in known]
    routes = [known.get(peer) or _like(plan.routes[-1], peer) for peer in shares]
    island = {peer: plan.island[peer] for peer in shares if peer in plan.island}
    if plan.island:  # nobody knows who is near a newcomer
        island |= {peer: max(plan.island.values()) + n for n, peer in enumerate(new, start=1)}
    return replace(plan, routes=tuple(replace(r, share=shares[r.name]) for r in routes), island=island)


def _like(route: Route, peer: Peer) -> Route:
    """The same way, through the device `peer`, which holds the whole model."""
    return replace(route, name=peer, segments=tuple(replace(s, device=peer) for s in route.segments))
