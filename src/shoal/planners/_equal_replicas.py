"""Replicas with equal cuts, priced with the methods of `adaptive`. Streamed deltas need such replicas.

For each depth, the devices of every island are divided into pipelines, the fastest together. Those that are left over
form pipelines across islands. A layout takes the first few pipelines, by their speed or by their distance from one of
them, and divides the batch so that all finish together.
"""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby, pairwise

from shoal.core.plan import BlockSpec, ParamSlice
from shoal.job import Job
from shoal.mixing.cut_costs import codec_steps
from shoal.mixing.group_links import Group, Sizes
from shoal.mixing.job_prices import method_steps
from shoal.mixing.prices import Method
from shoal.planners._chain import Chain
from shoal.planners._estimate import Estimator, RouteScore
from shoal.planners._grouping import counts
from shoal.planners._protocol import Problem, Score
from shoal.planners._replica_links import ReplicaLinks
from shoal.planners._search import Search
from shoal.planners._state import Pipe, State, alone

MOST_REPLICAS = 64
"""Larger groups gain nothing, by `shoal.mixing.loss_costs`."""
CUTS = 3
"""For each depth, the cuts that suit so many kinds of pipelines are tried for all."""
STARTS = 4
"""Pipelines are also ordered by their distance from the fastest one of so many islands."""
METHODS = 3
"""So many are kept for a layout, since a simulation may show that the first waits for its links."""
DTYPES = {2: "bfloat16", 4: "float32", 8: "float64"}

Methods = Callable[[Group], Iterable[Method]]
"""Those that a group may use."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Replicas:
    """A layout with a method.

    Args:
        step_s: by the formulas, for samples of the mean length.
        steps: those that make the progress of one exact step.
    """

    state: State
    group: Group
    method: Method
    step_s: float
    steps: float

    @property
    def depth(self) -> int:
        return len(self.state.pipes[0].teams)

    @property
    def devices(self) -> list[str]:
        return [name for pipe in self.state.pipes for name in pipe.devices]

    @property
    def rank(self) -> float:
        """Its time for the progress of one exact step, with the margin in favour of exact methods."""
        return self.step_s * self.steps * self.method.margin


class ReplicaSearch:
    """The layouts of two or more replicas for the `problem` of `job`."""

    def __init__(self, job: Job, problem: Problem, methods: Methods) -> None:
        self.job = job
        self.problem = problem
        self._methods = methods
        self._estimator = Estimator(problem)
        self._search = Search(self._estimator)
        self._micro = min(problem.micro, problem.batch)
        self._sizes = _sizes_of(self._estimator.chain)
        cluster = problem.cluster
        devices = sorted(cluster.devices, key=lambda each: (-each.flops, -each.memory_bytes, each.host, each.name))
        devices.sort(key=lambda each: cluster.island_of(each.name))
        self._islands = [[*names] for _, names in groupby((each.name for each in devices), cluster.island_of)]

    @property
    def depths(self) -> list[int]:
        deepest = min(len(self.problem.cluster.devices) // 2, self._search.layers)
        tried = {*counts(deepest, 1, deepest), *map(len, self._islands)}
        return sorted(depth for depth in tried if depth <= deepest)

    def pipes(self, depth: int) -> Iterator[list[Pipe]]:
        """For each choice of cuts, the pipelines of `depth` stages that fit into memory with it, the fastest first."""
        pipelines = self._pipelines(depth)
        if len(pipelines) < 2:
            return
        share = max(1, self.problem.batch // len(pipelines))
        balanced = (tuple(self._search.fences.cuts(alone(devices), share, self._micro)) for devices in pipelines)
        for cuts in [*dict.fromkeys(filter(None, balanced))][:CUTS] if depth > 1 else [(0, self._search.layers)]:
            pipes = [Pipe(share, alone(devices), cuts) for devices in pipelines]
            pipes = sorted(filter(self._fits, pipes), key=lambda pipe: self._route(pipe).step_s)
            if len(pipes) > 1:
                yield pipes

    def layouts(self, pipes: Sequence[Pipe], below_s: float) -> Iterator[Replicas]:
        """Those of one result of `pipes`, unless they cannot have a step `below_s`."""
        if self._least_s(pipes) >= below_s:
            return
        fractions = self._fractions(pipes[0].cuts)
        links = ReplicaLinks(self._estimator.wires, [pipe.devices for pipe in pipes], fractions)
        subsets: dict[tuple[Pipe, ...], None] = {}
        for order in self._orders(pipes, links):
            islands = [self.problem.cluster.island_of(pipes[k].devices[0]) for k in order]
            borders = [size for size, (one, other) in enumerate(pairwise(islands), 1) if one != other]
            for size in sorted({*counts(len(order), 1, len(order)), *borders} - {1}):
                subsets[tuple(pipes[k] for k in sorted(order[:size]))] = None
        for subset in subsets:
            if self._least_s(subset) < below_s and all(map(self._fits, shared := self._with_shares(subset))):
                yield from self._cheapest(shared, links)

    def score(self, replicas: Replicas) -> Score:
        """For samples of full length, as those of all candidates are."""
        routes = [self._route(pipe) for pipe in replicas.state.pipes]
        sent_bytes = replicas.method.sent_bytes(self._sizes, len(routes))
        sending_s = sent_bytes * replicas.group.network.heads.byte_s / (len(routes) - 1)
        send_s: dict[str, float] = {}
        sent: dict[str, float] = {}
        for pipe, route in zip(replicas.state.pipes, routes, strict=True):
            for device, fraction in zip(pipe.devices, self._fractions(pipe.cuts), strict=True):
                send_s[device] = route.send_s[device] + sending_s
                sent[device] = route.sent_bytes[device] + fraction * sent_bytes
        together = self._estimator.together(replicas.state.draft, routes)
        return replace(together, step_s=replicas.step_s / self.problem.fill, send_s=send_s, sent_bytes=sent)

    def _pipelines(self, depth: int) -> list[list[str]]:
        """The devices of each, the fastest first."""
        pipelines: list[list[str]] = []
        left_over: list[str] = []
        for names in self._islands:
            used = len(names) - len(names) % depth
            pipelines += [names[first : first + depth] for first in range(0, used, depth)]
            left_over += names[used:]
        pipelines += [left_over[first : first + depth] for first in range(0, len(left_over) - depth + 1, depth)]
        pipelines.sort(key=lambda names: -self._search.flops(tuple(names)))
        return pipelines[: min(MOST_REPLICAS, self.problem.batch)]

    def _route(self, pipe: Pipe) -> RouteScore:
        return self._search.route(pipe, self._micro)

    def _least_s(self, pipes: Sequence[Pipe]) -> float:
        """No layout of `pipes` has a shorter step."""
        return self.problem.fill * self.problem.batch / sum(1 / self._sample_s(pipe) for pipe in pipes)

    def _sample_s(self, pipe: Pipe) -> float:
        """What one more sample adds to its step."""
        return self._route(pipe).each_s / min(self._micro, pipe.share) or self._route(pipe).step_s / pipe.share

    def _fits(self, pipe: Pipe) -> bool:
        route = self._route(pipe)
        memory = self._estimator.memory
        held = {name: nbytes + route.arriving[name] + memory.runtime[name] for name, nbytes in route.memory.items()}
        return not memory.shortages(held, route.stays)

    def _fractions(self, cuts: Sequence[int]) -> list[float]:
        trainable = self._estimator.chain.trainable
        return [float((trainable[stop] - trainable[start]) / trainable[-1]) for start, stop in pairwise(cuts)]

    def _orders(self, pipes: Sequence[Pipe], links: ReplicaLinks) -> Iterator[list[int]]:
        """Indices of `pipes`: by their speed, and by their distance from the fastest one of an island."""
        indices = range(len(pipes))
        yield [*indices]
        names = [pipe.devices[0] for pipe in pipes]
        starts: dict[int, str] = {}
        for name in names:
            starts.setdefault(self.problem.cluster.island_of(name), name)
        for start in [*starts.values()][:STARTS]:
            distances = links.byte_s([start], names)[0] + links.byte_s(names, [start])[:, 0]
            yield sorted(indices, key=distances.__getitem__)

    def _with_shares(self, pipes: Sequence[Pipe]) -> list[Pipe]:
        """At least one sample for each, and the rest so that the last one finishes soonest."""
        routes = [self._route(pipe) for pipe in pipes]
        slopes = [*map(self._sample_s, pipes)]
        shares = [1] * len(pipes)

        def with_one_more(k: int) -> tuple[float, int]:
            return routes[k].step_s + slopes[k] * (shares[k] + 1 - pipes[k].share), k

        queue = sorted(map(with_one_more, range(len(pipes))))
        for _ in range(self.problem.batch - len(pipes)):
            _, k = queue[0]
            shares[k] += 1
            heapq.heapreplace(queue, with_one_more(k))
        return [replace(pipe, share=share) for pipe, share in zip(pipes, shares, strict=True)]

    def _cheapest(self, pipes: Sequence[Pipe], links: ReplicaLinks) -> list[Replicas]:
        """The layout with each of its cheapest methods."""
        routes = [self._route(pipe) for pipe in pipes]
        crossed = defaultdict[str, float](float)
        for route in routes:
            for resource, seconds in route.crossed.items():
                crossed[resource] += seconds
        passes_s = max([*(route.step_s for route in routes), *crossed.values()])
        busy = {resource: seconds / passes_s for resource, seconds in crossed.items()}
        shares = [pipe.share for pipe in pipes]
        group = Group(
            sizes=self._sizes,
            network=links.network([pipe.devices[0] for pipe in pipes], busy),
            shares=shares,
            stride=1,
            compute_s=self.problem.fill * passes_s,
            last_pass_s=self.problem.fill * min(route.each_s for route in routes),
        )
        coded_steps = codec_steps(self.job, len(pipes[0].teams) - 1)
        priced = [
            Replicas(
                state=State(tuple(pipes), self._micro),
                group=group,
                method=method,
                step_s=method.step_s(group),
                steps=coded_steps * method_steps(self.job, method, shares),
            )
            for method in self._methods(group)
        ]
        return sorted(priced, key=lambda each: each.rank)[:METHODS]


def _sizes_of(chain: Chain) -> Sizes:
    """All trainable parameters as one bucket, which is ready only at the end of a step."""
    numel = round(chain.trainable[-1])
    itemsize = min(DTYPES, key=lambda size: abs(size * numel - sum(chain.trained_bytes)))
    parameters = ParamSlice(name="parameters", shape=(numel,), dtype=DTYPES[itemsize])
    return Sizes([BlockSpec(name="parameters", slices=(parameters,), decay=False, ready=1.0)])
