"""Runs one peer's routers to find flows for the micro-batches of a step.

The protocol is synchronous: in each round a peer sends one message to every neighbour and waits for one from each.
Neither clocks nor arrival order affect the result, so runs are reproducible. Neighbours that fail are left out.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import chain
from typing import Any

import torch

from shoal.core.world import Peer, Tag, World
from shoal.errors import BadMessage, PeerLost
from shoal.systems.gwtf import control_messages
from shoal.systems.gwtf.messages import End, Note, Place, read, written
from shoal.systems.gwtf.network import Flow, in_turn, put_together, way_cost
from shoal.systems.gwtf.router import Around, Router

NOTES = "flow-notes"
ROUNDS = 80
COOLING = 0.95
CALM = 0.75
LAST = 8
"""The annealing schedule. During the first `CALM` of the `ROUNDS`, the temperature is multiplied by `COOLING` each
round; then only improvements are accepted. The `LAST` rounds propose nothing, so that all flows end up complete."""
HOT = 0.15
"""The initial temperature, relative to the mean edge cost. For a higher one, 80 rounds are too few."""
KNOWN = 8
"""The number of neighbours per stage to which a node is limited, so that the protocol scales to a thousand peers."""
DRAWN = 1024


class Finder:
    """One peer's part in the search for flows.

    Args:
        pools: the peers of each stage, sorted; the first and the last are the data nodes.
        count: micro-batches of a step.
        seconds: this peer's forward and backward time for one micro-batch, over all its stages.
        nbytes: each stage's output size per micro-batch.
    """

    def __init__(
        self,
        world: World,
        t: int,
        pools: Sequence[Sequence[Peer]],
        *,
        count: int,
        seconds: float,
        nbytes: Sequence[float],
    ) -> None:
        self._world = world
        self._t = t
        self._pools = pools
        self._count = count
        self._seconds = seconds
        self._nbytes = nbytes
        self._last = len(pools) - 1
        self._places: list[Place] = [(world.me, k) for k, pool in enumerate(pools) if world.me in pool]
        self._around = {place: known(pools, place) for place in self._places}
        others = {peer for peer, _ in chain.from_iterable(self._around.values())}
        self._neighbours = sorted(others - {world.me})
        self._profiles: dict[Peer, Mapping[str, Any]] = {}
        self._numbers: list[float] = []
        self._generator = world.rng("flows", t, world.me)
        self._routers: dict[Place, Router] = {}

    async def go(self) -> None:
        """Run the protocol. Afterwards `records` returns this peer's part of the flows."""
        self._profiles = await self._exchange(0, {peer: self._profile(peer) for peer in self._neighbours})
        self._begin()
        temperature = HOT * self._mean_cost()
        for n in range(1, ROUNDS):
            temperature = temperature * COOLING if n < CALM * ROUNDS else 0.0
            for router in self._routers.values():
                router.act(temperature if n < ROUNDS - LAST else None)
            outgoing: dict[Peer, list[Any]] = {peer: [] for peer in self._neighbours}
            for place, router in self._routers.items():
                for to, note in router.out:
                    outgoing.get(to[0], []).append([place[1], to[1], written(note)])  # dropped for failed peers
                router.out.clear()
            received = await self._exchange(n, {peer: {"notes": notes} for peer, notes in outgoing.items()})
            for peer, message in received.items():
                for source_stage, target_stage, note in self._notes(peer, message):
                    self._routers[self._world.me, target_stage].hear((peer, source_stage), note)

    def records(self) -> list[Any]:
        """This peer's part of the flows, as JSON; `flows_of` combines those of all peers."""
        return [
            [place[1], [[number, hop.up, hop.down] for number, hop in router.hops.items()]]
            for place, router in self._routers.items()
        ]

    async def _exchange(self, n: int, outgoing: Mapping[Peer, Mapping[str, Any]]) -> dict[Peer, Mapping[str, Any]]:
        """Exchange the messages of round `n` with all neighbours."""
        world = self._world
        tag = Tag(NOTES, self._t, (n,))
        for peer in self._neighbours:
            world.spawn(self._send(peer, tag, outgoing[peer]), NOTES)
        received = {}
        for peer in list(self._neighbours):
            try:
                received[peer] = control_messages.heard(await world.recv(tag, source=peer))
            except PeerLost:
                self._neighbours.remove(peer)
                for place, router in self._routers.items():
                    for other in self._around[place]:
                        if other[0] == peer:
                            router.lose(other)
        return received

    async def _send(self, peer: Peer, tag: Tag, message: Mapping[str, Any]) -> None:
        with suppress(PeerLost):  # the matching receive reports it
            await self._world.send(peer, tag, control_messages.said(self._world, message))

    def _notes(self, peer: Peer, message: Mapping[str, Any]) -> list[tuple[int, int, Note]]:
        try:
            notes = [
                (int(source_stage), int(target_stage), read(note))
                for source_stage, target_stage, note in message["notes"]
            ]
            if all((self._world.me, target_stage) in self._routers for _, target_stage, _ in notes):
                return notes
        except KeyError, TypeError, ValueError:
            pass
        raise BadMessage(peer, self._t, f"{NOTES}: not readable")

    # ----------------------------------------------------------------------------------------- capacities and costs

    def _profile(self, peer: Peer) -> dict[str, Any]:
        link = self._world.link(peer)
        return {"seconds": self._seconds, "latency": link.latency_s, "rate": link.bandwidth_bytes_per_s}

    def _begin(self) -> None:
        for place in self._places:
            router = Router(
                place, last=self._last, capacity=self._capacity(place), around=Around(), uniform=self._uniform
            )
            for other in self._around[place]:
                if other[0] in self._profiles or other[0] == self._world.me:
                    router.meet(other, self._cost(place, other))
            self._routers[place] = router

    def _capacity(self, place: Place) -> int:
        """The number of flows that `place` may carry: its share of the micro-batches, by its speed relative to the
        known peers of its pool. The capacities of the data nodes add up to exactly the number of micro-batches."""
        pool = [peer for peer in self._pools[place[1]] if peer in self._profiles or peer == self._world.me]
        speeds = {peer: 1.0 / max(1e-9, self._profiles.get(peer, {}).get("seconds", self._seconds)) for peer in pool}
        size = self._count * len(pool) / len(self._pools[place[1]])
        if place[1] in (0, self._last) and len(pool) == len(self._pools[place[1]]):
            return apportioned(self._count, speeds)[self._world.me]
        return math.ceil(size * speeds[self._world.me] / sum(speeds.values()) - 1e-9)

    def _cost(self, place: Place, other: Place) -> float:
        """The cost of the edge between two neighbours; both compute the same value."""
        if place[1] == other[1] or place[0] == other[0]:
            return 0.0
        profile = self._profiles[other[0]]
        link = self._world.link(other[0])
        return way_cost(
            (self._seconds, profile["seconds"]),
            (link.latency_s, profile["latency"]),
            self._nbytes[min(place[1], other[1])],
            (link.bandwidth_bytes_per_s, profile["rate"]),
        )

    def _mean_cost(self) -> float:
        """The mean cost of this peer's edges."""
        costs = [cost for r in self._routers.values() for cost in (*r.around.before.values(), *r.around.after.values())]
        return sum(costs) / len(costs) if costs else 0.0

    def _uniform(self) -> float:
        if not self._numbers:
            self._numbers = torch.rand(DRAWN, generator=self._generator, dtype=torch.float64).tolist()
        return self._numbers.pop()


def known(pools: Sequence[Sequence[Peer]], place: Place) -> list[Place]:
    """The neighbours of `place`, a symmetric relation: the nodes of its own and the adjacent stages or, in large
    pools, those at a similar relative position."""
    peer, stage = place
    position = pools[stage].index(peer) / len(pools[stage])
    neighbours = []
    for k in range(max(0, stage - 1), min(len(pools), stage + 2)):
        reach = KNOWN / 2 / max(len(pools[k]), len(pools[stage]))
        for n, other in enumerate(pools[k]):
            apart = abs(n / len(pools[k]) - position)
            if (other, k) != place and (min(apart, 1 - apart) <= reach or len(pools[k]) <= KNOWN >= len(pools[stage])):
                neighbours.append((other, k))
    return neighbours


def apportioned(count: int, weights: Mapping[Peer, float]) -> dict[Peer, int]:
    """`count` in whole numbers, as nearly in proportion to `weights` as they allow."""
    exact = {peer: count * weight / sum(weights.values()) for peer, weight in weights.items()}
    counts = {peer: math.floor(share) for peer, share in exact.items()}
    rest = sorted(exact, key=lambda peer: (counts[peer] - exact[peer], peer))
    for peer in rest[: count - sum(counts.values())]:
        counts[peer] += 1
    return counts


def flows_of(records: Mapping[Peer, Sequence[Any]], last: int) -> list[Flow]:
    """The flows that all `Finder.records` together describe, in the order in which micro-batches take them."""

    def end(raw: Any) -> End | None:
        return None if raw is None else ((str(raw[0][0]), int(raw[0][1])), int(raw[1]))

    places = {
        (peer, int(stage)): [(int(number), end(up), end(down)) for number, up, down in hops]
        for peer, stages in records.items()
        for stage, hops in stages
    }
    return in_turn(put_together(places, last))
