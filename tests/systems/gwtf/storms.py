"""Seeded random networks of routers that build flows under message delays, failures and joins."""

from __future__ import annotations

import heapq
import itertools
import json
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from random import Random

import networkx as nx

from shoal.systems.gwtf.messages import Place, read, written
from shoal.systems.gwtf.network import Flow, put_together
from shoal.systems.gwtf.router import Around, Router

UNITS = 10**9
"""The oracle's costs are whole numbers."""


@dataclass
class Storm:
    """``Storm(seed).run()`` gives the flows that there are when all have come to rest.

    Notes take up to `late` turns, those of one sender in their order. Of the relays, some `die` and others `come` while
    flows are built; data nodes stay. `wired`: notes travel as JSON.
    """

    seed: int
    turns: int = 80
    late: float = 0.9
    data: int | None = None
    die: int = 0
    come: int = 0
    wired: bool = False
    routers: dict[Place, Router] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.random = Random(self.seed)
        draw = self.random.randint
        data = tuple(f"data-{k}" for k in range(self.data or draw(1, 3)))
        relays = [tuple(f"relay-{stage}-{k}" for k in range(draw(2, 5))) for stage in range(draw(1, 4))]
        self.last = len(relays) + 1
        capacities = {peer: draw(1, 4) for peers in (data, *relays) for peer in peers}
        stages = (data, *relays, data)
        self.stages = stages
        self.capacity = {(peer, k): capacities[peer] for k, peers in enumerate(stages) for peer in peers}
        self.cost = {
            ((a, stage), (b, stage + 1)): self.random.uniform(0.1, 2.0)
            for stage, (senders, receivers) in enumerate(itertools.pairwise(stages))
            for a, b in itertools.product(senders, receivers)
        }

    def near(self, place: Place) -> list[Place]:
        """The live neighbours of `place`."""
        return [other for other in self.routers if other != place and abs(other[1] - place[1]) <= 1]

    def price(self, flow: Flow) -> float:
        places = [(peer, stage) for stage, peer in enumerate(flow)]
        return sum(self.cost[edge] for edge in itertools.pairwise(places))

    def crowded_prices(self, flows: Sequence[Flow], crowding: float) -> list[float]:
        """The prices of `flows` if each other flow on an edge adds this share of its cost."""
        paths = [[*itertools.pairwise((peer, stage) for stage, peer in enumerate(flow))] for flow in flows]
        load = Counter(edge for path in paths for edge in path)
        return [sum(self.cost[edge] * (1 + crowding * (load[edge] - 1)) for edge in path) for path in paths]

    def run(self) -> list[Flow]:
        places = list(self.capacity)
        relays = [place for place in places if 0 < place[1] < self.last]
        late = self.random.sample(relays, min(self.come, len(relays) - self.last + 1))
        for place in places:
            if place not in late:
                self._begin(place)
        # (time, tie-breaker, kind of event, node, argument)
        agenda: list[tuple[float, int, str, Place, object]] = []
        count = itertools.count()
        arrivals: dict[tuple[Place, Place], float] = {}

        def plan(when: float, kind: str, place: Place, argument: object = None) -> None:
            heapq.heappush(agenda, (when, next(count), kind, place, argument))

        for place in late:
            plan(self.random.uniform(0, self.turns / 2), "come", place)
        for place in self.random.sample(relays, min(self.die, len(relays) - 1)):
            plan(self.random.uniform(0, self.turns / 2), "die", place)
        for turn in range(self.turns):
            for place in places:
                plan(turn + self.random.random() / 2, "act", place, 0.92**turn if turn < 0.8 * self.turns else 0.0)
        while agenda:
            now, _, kind, place, argument = heapq.heappop(agenda)
            router = self.routers.get(place)
            if kind == "come":
                router = self._begin(place)
            elif router is None:
                continue
            elif kind == "die":
                del self.routers[place]
                for other in self.near(place):
                    plan(now + 1.0, "lose", other, place)
                continue
            elif kind == "lose":
                router.lose(argument)  # type: ignore[arg-type]
            elif kind == "act":
                router.act(argument)  # type: ignore[arg-type]
            else:
                router.hear(*argument)  # type: ignore[misc]
            assert len(router.hops) <= router.capacity, (self.seed, place)
            for to, note in router.out:
                when = max(now + self.random.uniform(0, self.late), arrivals.get((place, to), 0.0) + 1e-9)
                arrivals[place, to] = when
                plan(when, "note", to, (place, read(json.loads(json.dumps(written(note)))) if self.wired else note))
            router.out.clear()
        return self.flows()

    def _begin(self, place: Place) -> Router:
        around = Around()
        router = Router(place, last=self.last, capacity=self.capacity[place], around=around, uniform=self.random.random)
        for other in self.near(place):
            cost = self.cost.get((place, other), self.cost.get((other, place), 0.0))
            router.meet(other, cost)
            self.routers[other].meet(place, cost)
        self.routers[place] = router
        return router

    def flows(self) -> list[Flow]:
        records = {
            place: [(number, hop.up, hop.down) for number, hop in router.hops.items()]
            for place, router in self.routers.items()
        }
        return put_together(records, self.last)


@dataclass(frozen=True)
class Optimum:
    """`count` flows are the most there can be; so many cost `total` at least. `flows` is one such set."""

    count: int
    total: float
    flows: list[Flow]


def central(storm: Storm) -> Optimum:
    """By min-cost flow over all that `storm` has left, which takes any data node's end for its own."""
    graph = nx.DiGraph()
    for place in storm.routers:
        graph.add_edge((place, "in"), (place, "out"), capacity=storm.capacity[place], weight=0)
        if place[1] == 0:
            graph.add_edge("source", (place, "in"), weight=0)
        if place[1] == storm.last:
            graph.add_edge((place, "out"), "sink", weight=0)
        for other in storm.routers:
            if other[1] == place[1] + 1:
                graph.add_edge((place, "out"), (other, "in"), weight=round(storm.cost[place, other] * UNITS))
    flow = nx.max_flow_min_cost(graph, "source", "sink")
    total = nx.cost_of_flow(graph, flow)
    flows = []
    count = sum(flow["source"].values())
    for _ in range(count):
        node = "source"
        peers = []
        while node != "sink":
            onward = next(other for other, amount in flow[node].items() if amount)
            flow[node][onward] -= 1
            node = onward
            if node[1] == "in":
                peers.append(node[0][0])
        flows.append(tuple(peers))
    return Optimum(count, total / UNITS, flows)
