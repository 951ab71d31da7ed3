"""ASA: replicate each layer on all devices, an island, a host or a single device, whichever is fastest.

It suits models whose parameters and compute are in different layers, such as VGG-16. Layers with much compute and few
parameters are replicated widely; layers with many parameters stay in one place, unless moving the activations there
takes longer. Dynamic programming over the layers minimises the total time. By the cost model, the result is never
slower than one placement for all layers. Its stage replicas work as described for ``zorse``.

Under ``shoal host`` the strategy changes during the run. Members time their computation, and if their speeds depart
from the plan's, the layers are placed again, provided that the remaining steps repay moving them.

Source: Baligodugula and Amsaad, "Optimizing Distributed Training Approaches for Scaling Neural Networks", arXiv
2503.23186.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass

import numpy as np

from shoal.planners._protocol import Draft, Problem, Score
from shoal.planners.costs.collectives import per_byte_s
from shoal.planners.costs.estimate import Estimator
from shoal.planners.costs.links import busy_seconds
from shoal.planners.search.driver import best_plan
from shoal.planners.search.local_search import Search
from shoal.systems.shared.gpu_groups import machines
from shoal.systems.shared.pooled_stages import Pool, Pooled, Pooling, ways
from shoal.utils.registry import NoOptions

most_devices = 32
adapts = True

MOST = 32
"""The maximum number of single-device placements; beyond it, neighbouring devices are merged."""
DEPTHS = (2, 4, 8)
"""Numbers of replicated stages to try. The dynamic program adds up times, so it does not see that stages overlap."""
PRICES = (0.0, 0.3, 3.0, 30.0)
"""Memory prices to try: filling all devices costs this multiple of a step's compute time."""
FILLED = (1.0, 0.8, 0.6)
"""Fractions of device memory to try for model state; the rest is left for activations."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Table:
    """The costs of L layers in P placements over D devices.

    Args:
        seconds: [L, P], compute and gradient synchronisation time.
        crossing: [L], bytes per sample of a layer's input and its gradient.
        moving: [P, P], seconds to move one byte of every sample from one placement to another.
        state: [L], bytes that a layer takes on each device of its placement.
        members: [P, D], 1 where a placement includes a device.
    """

    seconds: np.ndarray
    crossing: np.ndarray
    moving: np.ndarray
    state: np.ndarray
    members: np.ndarray

    def cheapest(self, room: np.ndarray, price: float = 0.0) -> list[int]:
        """The placement of each layer, with `price` seconds charged per byte of state.

        The result is optimal if `room` [D] does not bind. Otherwise it is one that fits, or empty.
        """
        places = np.arange(len(self.members))
        least, held, before = np.zeros(len(places)), np.zeros(self.members.shape), []
        for seconds, crossing, state in zip(self.seconds, self.crossing, self.state, strict=True):
            full = (held + state > room) @ self.members.T > 0
            sums = np.where(full, np.inf, least[:, None] + crossing * self.moving)
            before.append(sums.argmin(axis=0))
            least = sums[before[-1], places] + seconds + price * state * self.members.sum(axis=1)
            held = held[before[-1]] + state * self.members
        found = [int(least.argmin())]
        for came in before[:0:-1]:
            found.append(int(came[found[-1]]))
        return found[::-1] if np.isfinite(least.min()) else []


def asa(problem: Problem, options: NoOptions, score: Callable[[Draft], Score]) -> Draft:
    pooling, cluster = Pooling(Search(Estimator(problem))), problem.cluster
    estimator, layers = pooling.search.estimator, pooling.search.layers
    singles, hosts = machines(estimator, MOST, apart=True), machines(estimator, MOST)
    everybody = tuple(name for host in hosts for name in host)
    islands: dict[int, list[str]] = defaultdict(list)
    for name in everybody:
        islands[cluster.island_of(name)].append(name)
    places = list(dict.fromkeys([everybody, *map(tuple, [*islands.values()][:MOST]), *hosts, *singles]))
    table, room = _table(pooling, places), np.array([estimator.memory.room(name) for name in cluster.peers])
    unit = problem.batch * estimator.chain.flops[-1] / pooling.search.flops(everybody) / room.sum()
    found = [[places[n] for n in table.cheapest(part * room, price * unit)] for part in FILLED for price in PRICES]
    found += [[place] * layers for place in places]
    pipelines = [singles, hosts, *(machines(estimator, depth, apart=True) for depth in DEPTHS if depth < len(singles))]
    found += [cut(row[:layers]) for row in pipelines for cut in (pooling.balanced, pooling.roomy)]
    return best_plan(pooling, [Pooled.of(each) for each in found if each], score)


def _table(pooling: Pooling, places: list[Pool]) -> Table:
    estimator, costs = pooling.search.estimator, pooling.search.fences.costs
    chain, cluster = estimator.chain, pooling.problem.cluster
    shares = [pooling.shares(place, range(chain.count)) for place in places]

    def seconds(own: Mapping[str, int]) -> np.ndarray:
        computing = np.max([samples * costs.seconds(name).diagonal(1) for name, samples in own.items()], axis=0)
        return computing + per_byte_s(estimator.wires, [*own]) * np.array(chain.trained_bytes)

    def moving(here: Mapping[str, int], there: Mapping[str, int]) -> float:
        paths = ways(cluster, [here, there]).items()
        loads = busy_seconds((estimator.wires.way(a, b), samples) for (a, b), samples in paths if a != b)
        return max(loads.values(), default=0.0)

    return Table(
        seconds=np.array([seconds(own) for own in shares]).T,
        crossing=np.add(*chain.cut_bytes(1))[:-1],
        moving=np.array([[moving(here, there) for there in shares] for here in shares]),
        state=costs.kept.state.diagonal(1),
        members=np.array([[float(name in own) for name in cluster.peers] for own in shares]),
    )


cuts_inside_layers = True
kind = "planners"
strategy = asa
