"""Assigns the work of a step to peers, for plans in which each stage is held by a pool."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from shoal.core.plan import Edge, Plan, Route, split
from shoal.core.world import Members, Peer
from shoal.errors import UserError

Job = tuple[int, int]
"""A micro-batch and a stage."""


def pools(plan: Plan) -> tuple[tuple[Peer, ...], ...]:
    """The peers that hold each stage, sorted."""
    depth = len(plan.routes[0].segments)
    return tuple(tuple(sorted({route.segments[k].device for route in plan.routes})) for k in range(depth))


def crossing(route: Route) -> list[list[Edge]]:
    """For each stage, the activations that it sends to the next: its own, and those it forwards to later stages. A
    stage therefore communicates only with its neighbours in a flow."""
    return [
        [e for e in route.edges if not e.per_step and e.source <= k < max(e.targets)]
        for k in range(len(route.segments))
    ]


@dataclass(frozen=True, slots=True)
class FlowPaths:
    """The path of every micro-batch of a step: `flows` gives each stage's peer, and `pools` its possible substitutes.

    Peers that know of the same failures derive the same substitutes without communicating.
    """

    flows: tuple[tuple[Peer, ...], ...]
    pools: tuple[tuple[Peer, ...], ...]

    def holder(self, m: int, k: int, gone: Collection[Peer]) -> Peer | None:
        """The peer that computes stage `k` of micro-batch `m`: the flow's own or, if that is `gone`, another of its
        pool, chosen round-robin by micro-batch. None if the whole pool is gone."""
        first = self.flows[m][k]
        if first not in gone:
            return first
        pool = self.pools[k]
        return next((peer for n in range(len(pool)) if (peer := pool[(m + n) % len(pool)]) not in gone), None)

    def of(self, peer: Peer, gone: Collection[Peer], stages: Collection[int]) -> list[Job]:
        """The (micro-batch, stage) pairs that `peer` computes among `stages`."""
        return [(m, k) for k in stages for m in range(len(self.flows)) if self.holder(m, k, gone) == peer]


def reformed(plan: Plan, members: Members, holds: Mapping[Peer, Collection[int]]) -> Plan:
    """`plan` for `members`: holders keep their stages, and each joiner enters the pool with the most work per peer.

    Raises:
        UserError: a stage has no holder left.
    """
    template = plan.routes[0]
    depth = len(template.segments)
    holders: list[list[Peer]] = [[peer for peer in members.peers if k in holds.get(peer, ())] for k in range(depth)]
    for k, pool in enumerate(holders):
        if not pool:
            which = " to ".join(dict.fromkeys((template.segments[k].layers[0], template.segments[k].layers[-1])))
            hint = "continue from a checkpoint with --resume"
            raise UserError(f"the run is over: no remaining member holds the layers {which}", hint=hint)
    together = _together(holders)
    work = {
        ks: sum(sum(plan.work(template.segments[k]).cost(kind, 1)[0] for kind in "FB") for k in ks) for ks in together
    }
    for peer in members.peers:
        if not holds.get(peer):
            most = max(together, key=lambda ks: (work[ks] / len(holders[min(ks)]), -min(ks)))
            for k in most:
                holders[k] = sorted([*holders[k], peer])
    count = max(map(len, holders))
    shares = split(sum(route.share for route in plan.routes), [str(n) for n in range(count)])
    routes = tuple(
        replace(
            template,
            name=f"route-{n}",
            share=share,
            segments=tuple(
                replace(segment, device=pool[n % len(pool)])
                for segment, pool in zip(template.segments, holders, strict=True)
            ),
        )
        for n, share in enumerate(shares.values())
    )
    owners = {name: tuple(holders[k]) for k, segment in enumerate(template.segments) for name in segment.blocks}
    return replace(
        plan,
        routes=routes,
        blocks=tuple(replace(spec, owners=owners[spec.name]) for spec in plan.blocks),
        island={peer: plan.island.get(peer, 0) for peer in members.peers},
    )


def _together(pools: Sequence[Sequence[Peer]]) -> list[tuple[int, ...]]:
    """Stages that the same peers hold: the data nodes' first and last one."""
    stages: dict[tuple[Peer, ...], list[int]] = {}
    for k, pool in enumerate(pools):
        stages.setdefault(tuple(pool), []).append(k)
    return [tuple(ks) for ks in stages.values()]


def plain(pools: Sequence[Sequence[Peer]], count: int) -> tuple[tuple[Peer, ...], ...]:
    """Round-robin paths for `count` micro-batches. A path ends where it began if one pool holds both end stages."""
    return tuple(tuple(pool[m % len(pool)] for pool in pools) for m in range(count))
