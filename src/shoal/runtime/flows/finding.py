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
from shoal.runtime.flows import control_messages
from shoal.runtime.flows.messages import End, Note, Place, read, written
from shoal.runtime.flows.network import Flow, in_turn, put_together, way_cost
from shoal.runtime.flows.router import Around, Router

NOTES = "flow-notes"
ROUNDS, COOLING, CALM, LAST = 80, 0.95, 0.75, 8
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
        self._world, self._t, self._pools, self._count = world, t, pools, count
        self._seconds, self._nbytes, self._last = seconds, nbytes, len(pools) - 1
        self._mine: list[Place] = [(world.me, k) for k, pool in enumerate(pools) if world.me in pool]
        self._around = {place: known(pools, place) for place in self._mine}
        others = {peer for peer, _ in chain.from_iterable(self._around.values())}
        self._near = sorted(others - {world.me})
        self._told: dict[Peer, Mapping[str, Any]] = {}
        self._numbers: list[float] = []
        self._generator = world.rng("flows", t, world.me)
        self._routers: dict[Place, Router] = {}

    async def go(self) -> None:
        """Run the protocol. Afterwards `records` returns this peer's part of the flows."""
        self._told = await self._swap(0, {peer: self._facts(peer) for peer in self._near})
        self._begin()
        heat = HOT * self._mean_cost()
        for n in range(1, ROUNDS):
            heat = heat * COOLING if n < CALM * ROUNDS else 0.0
            for router in self._routers.values():
                router.act(heat if n < ROUNDS - LAST else None)
            letters: dict[Peer, list[Any]] = {peer: [] for peer in self._near}
            for place, router in self._routers.items():
                for to, note in router.out:
                    letters.get(to[0], []).append([place[1], to[1], written(note)])  # dropped for failed peers
                router.out.clear()
            heard = await self._swap(n, {peer: {"notes": notes} for peer, notes in letters.items()})
            for peer, said in heard.items():
                for here, there, note in self._notes(peer, said):
                    self._routers[self._world.me, there].hear((peer, here), note)

    def records(self) -> list[Any]:
        """This peer's part of the flows, as JSON; `flows_of` combines those of all peers."""
        return [
            [place[1], [[number, hop.up, hop.down] for number, hop in router.hops.items()]]
            for place, router in self._routers.items()
        ]

    async def _swap(self, n: int, letters: Mapping[Peer, Mapping[str, Any]]) -> dict[Peer, Mapping[str, Any]]:
        """Exchange the messages of round `n` with all neighbours."""
        world, tag = self._world, Tag(NOTES, self._t, (n,))
        for peer in self._near:
            world.spawn(self._send(peer, tag, letters[peer]), NOTES)
        heard = {}
        for peer in list(self._near):
            try:
                heard[peer] = control_messages.heard(await world.recv(tag, source=peer))
            except PeerLost:
                self._near.remove(peer)
                for place, router in self._routers.items():
                    for other in self._around[place]:
                        if other[0] == peer:
                            router.lose(other)
        return heard

    async def _send(self, peer: Peer, tag: Tag, said: Mapping[str, Any]) -> None:
        with suppress(PeerLost):  # the matching receive reports it
            await self._world.send(peer, tag, control_messages.said(self._world, said))

    def _notes(self, peer: Peer, said: Mapping[str, Any]) -> list[tuple[int, int, Note]]:
        try:
            found = [(int(here), int(there), read(note)) for here, there, note in said["notes"]]
            if all((self._world.me, there) in self._routers for _, there, _ in found):
                return found
        except (KeyError, TypeError, ValueError):
            pass
        raise BadMessage(peer, self._t, f"{NOTES}: not readable")

    # ----------------------------------------------------------------------------------------- capacities and costs

    def _facts(self, peer: Peer) -> dict[str, Any]:
        link = self._world.link(peer)
        return {"seconds": self._seconds, "latency": link.latency_s, "rate": link.bandwidth_bytes_per_s}

    def _begin(self) -> None:
        for place in self._mine:
            router = Router(
                place, last=self._last, capacity=self._capacity(place), around=Around(), uniform=self._uniform
            )
            for other in self._around[place]:
                if other[0] in self._told or other[0] == self._world.me:
                    router.meet(other, self._cost(place, other))
            self._routers[place] = router

    def _capacity(self, place: Place) -> int:
        """The number of flows that `place` may carry: its share of the micro-batches, by its speed relative to the
        known peers of its pool. The capacities of the data nodes add up to exactly the number of micro-batches."""
        pool = [peer for peer in self._pools[place[1]] if peer in self._told or peer == self._world.me]
        speeds = {peer: 1.0 / max(1e-9, self._told.get(peer, {}).get("seconds", self._seconds)) for peer in pool}
        size = self._count * len(pool) / len(self._pools[place[1]])
        if place[1] in (0, self._last) and len(pool) == len(self._pools[place[1]]):
            return apportioned(self._count, speeds)[self._world.me]
        return math.ceil(size * speeds[self._world.me] / sum(speeds.values()) - 1e-9)

    def _cost(self, place: Place, other: Place) -> float:
        """The cost of the edge between two neighbours; both compute the same value."""
        if place[1] == other[1] or place[0] == other[0]:
            return 0.0
        told, link = self._told[other[0]], self._world.link(other[0])
        return way_cost(
            (self._seconds, told["seconds"]),
            (link.latency_s, told["latency"]),
            self._nbytes[min(place[1], other[1])],
            (link.bandwidth_bytes_per_s, told["rate"]),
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
    at = pools[stage].index(peer) / len(pools[stage])
    found = []
    for k in range(max(0, stage - 1), min(len(pools), stage + 2)):
        reach = KNOWN / 2 / max(len(pools[k]), len(pools[stage]))
        for n, other in enumerate(pools[k]):
            apart = abs(n / len(pools[k]) - at)
            if (other, k) != place and (min(apart, 1 - apart) <= reach or len(pools[k]) <= KNOWN >= len(pools[stage])):
                found.append((other, k))
    return found


def apportioned(count: int, weights: Mapping[Peer, float]) -> dict[Peer, int]:
    """`count` in whole numbers, as nearly in proportion to `weights` as they allow."""
    exact = {peer: count * weight / sum(weights.values()) for peer, weight in weights.items()}
    found = {peer: math.floor(share) for peer, share in exact.items()}
    rest = sorted(exact, key=lambda peer: (found[peer] - exact[peer], peer))
    for peer in rest[: count - sum(found.values())]:
        found[peer] += 1
    return found


def flows_of(records: Mapping[Peer, Sequence[Any]], last: int) -> list[Flow]:
    """The flows that all `Finder.records` together describe, in the order in which micro-batches take them."""

    def end(raw: Any) -> End | None:
        return None if raw is None else ((str(raw[0][0]), int(raw[0][1])), int(raw[1]))

    places = {
        (peer, int(stage)): [(int(number), end(up), end(down)) for number, up, down in hops]
        for peer, told in records.items()
        for stage, hops in told
    }
    return in_turn(put_together(places, last))
