"""ASA: each layer as is cheapest for it: copied to all devices, to those of an island or a host, or on a single one."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass

import numpy as np

from shoal.planners._baseline import checked
from shoal.planners._estimate import Estimator
from shoal.planners._exchange import per_byte_s
from shoal.planners._gpu_groups import machines
from shoal.planners._pooled import Pool, Pooled, Pooling, ways
from shoal.planners._protocol import Draft, Problem, Score
from shoal.planners._search import Search
from shoal.utils.registry import NoOptions

Options = NoOptions
most_devices = 32

MOST = 32
"""Of so many devices each is a place of its own; of more, so many runs of neighbours are."""
PRICES = (0.0, 0.3, 3.0, 30.0)
"""Of memory: to fill all devices costs so many times what computing a step takes."""
FILLED = (1.0, 0.8, 0.6)
"""Up to these shares devices are filled with state, in turn: the rest is for activations."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Table:
    """What L layers cost in P places, which are made of D devices.

    Args:
        seconds: [L, P], of computing and agreeing on a layer.
        crossing: [L], bytes of a sample that come to a layer, and go back.
        moving: [P, P], seconds for a byte of every sample to change from one place to another.
        state: [L], bytes that each device of a layer's place holds.
        members: [P, D], 1 where a place has a device.
    """

    seconds: np.ndarray
    crossing: np.ndarray
    moving: np.ndarray
    state: np.ndarray
    members: np.ndarray

    def cheapest(self, room: np.ndarray, price: float = 0.0) -> list[int]:
        """The place of each layer, with the least sum of seconds if there is `room` [D] for all; else one that fits, or
        nothing. A byte on a device costs `price` seconds."""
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
    """The best draft with a strategy for each layer; never worse by the estimate than one strategy for all.

    Layers with much to compute and few parameters are copied, those with many parameters kept in one place, unless it
    takes longer to bring the samples there. Dynamic programming along the layers finds the least sum.

    Source: Baligodugula and Amsaad, "Optimizing Distributed Training Approaches for Scaling Neural Networks", arXiv
    2503.23186.

    Raises:
        UserError: no draft fits into the devices' memory.
    """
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
    found += [cut(row[:layers]) for row in (singles, hosts) for cut in (pooling.balanced, pooling.roomy)]
    return checked(problem, pooling.best([Pooled.of(each) for each in found if each], score), score)


def _table(pooling: Pooling, places: list[Pool]) -> Table:
    estimator, costs = pooling.search.estimator, pooling.search.fences.costs
    chain, cluster = estimator.chain, pooling.problem.cluster
    shares = [pooling.shares(place, range(chain.count)) for place in places]

    def seconds(own: Mapping[str, int]) -> np.ndarray:
        computing = np.max([samples * costs.seconds(name).diagonal(1) for name, samples in own.items()], axis=0)
        return computing + per_byte_s(estimator.wires, [*own]) * np.array(chain.trained_bytes)

    def moving(here: Mapping[str, int], there: Mapping[str, int]) -> float:
        loads: dict[str, float] = defaultdict(float)
        for (source, target), samples in ways(cluster, [here, there]).items():
            for name, capacity in estimator.wires.way(source, target).crosses if source != target else ():
                loads[name] += samples / capacity
        return max([0.0, *loads.values()])

    return Table(
        seconds=np.array([seconds(own) for own in shares]).T,
        crossing=np.add(*chain.cut_bytes(1))[:-1],
        moving=np.array([[moving(here, there) for there in shares] for here in shares]),
        state=costs.kept.state.diagonal(1),
        members=np.array([[float(name in own) for name in cluster.peers] for own in shares]),
    )


cuts_inside_layers = True
strategy = asa
