"""Pipelines with equal cuts, described by the planners' estimates for the search of `shoal.mixing.pricing.subsets`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, cached_property

from shoal.mixing.pricing.group_links import Group, Sizes
from shoal.mixing.pricing.prices import Method
from shoal.mixing.pricing.subsets import Shares, SubsetSearch
from shoal.planners._protocol import Problem
from shoal.planners.costs.estimate import RouteScore
from shoal.planners.costs.links import LinkCosts
from shoal.planners.costs.replica_links import ReplicaLinks
from shoal.planners.search.state import Pipe

STARTS = 4
"""The number of islands from whose fastest pipeline the others are ordered by their links."""

Methods = Callable[[Group], Iterable[Method]]
"""Lists the methods that a group may use."""


@dataclass(frozen=True, kw_only=True)
class PipelineSubsets(SubsetSearch):
    """The search among two or more pipelines. Times are for samples of the mean length.

    Args:
        pipes: the name of its first device → a pipeline. The fastest comes first.
        fractions: the share of the parameters in each stage.
        steps: the length of the run.
        route, fits: the estimate of a pipeline, and whether it has enough memory.
    """

    problem: Problem
    pipes: Mapping[str, Pipe]
    fractions: Sequence[float]
    sizes: Sizes
    wires: LinkCosts
    steps: int
    route: Callable[[Pipe], RouteScore]
    fits: Callable[[Pipe], bool]
    methods: Methods

    @cached_property
    def batch(self) -> int:
        return self.problem.batch

    @property
    def run_steps(self) -> float:
        return self.steps

    @property
    def least_s(self) -> float:
        """A lower bound of the step time of all subsets."""
        return self.batch / sum(self._speeds.values())

    def speed_of(self, peer: str) -> float:
        return self._speeds[peer]

    def seconds(self, peer: str, samples: int) -> float:
        """The time of several stages is extrapolated from one share, since their estimates are costly."""
        pipe = self._with_share(peer, samples) if len(self.fractions) == 1 else self.pipes[peer]
        return self.problem.fill * self.route(pipe).step_s + (samples - pipe.share) / self.speed_of(peer)

    def link(self, sender: str, receiver: str) -> tuple[float, float]:
        return self._table.links[sender][receiver]

    def with_shares(self, shares: Shares) -> tuple[Pipe, ...]:
        """The pipelines that have `shares`."""
        return tuple(self._with_share(name, shares[name]) for name in self.pipes if name in shares)

    def group(self, shares: Shares) -> Group:
        pipes = self.with_shares(shares)
        routes = [self.route(pipe) for pipe in pipes]
        crossed = defaultdict[str, float](float)
        for route in routes:
            for resource, seconds in route.crossed.items():
                crossed[resource] += seconds
        passes_s = max([*(route.step_s for route in routes), *crossed.values()])
        busy = {resource: seconds / passes_s for resource, seconds in crossed.items()}
        last_sizes = {name: (share - 1) % self.problem.micro + 1 for name, share in shares.items()}
        return Group(
            sizes=self.sizes,
            network=self._table.network([pipe.devices[0] for pipe in pipes], busy),
            shares=[pipe.share for pipe in pipes],
            stride=1,
            compute_s=self.problem.fill * passes_s,
            last_pass_s=min(size / self.speed_of(name) for name, size in last_sizes.items()),
        )

    @cached_property
    def _table(self) -> ReplicaLinks:
        return ReplicaLinks(self.wires, [pipe.devices for pipe in self.pipes.values()], self.fractions)

    @cached_property
    def _with_share(self) -> Callable[[str, int], Pipe]:
        return cache(lambda name, share: replace(self.pipes[name], share=share))

    @cached_property
    def _speeds(self) -> dict[str, float]:
        """The samples per second that further full micro-batches add."""
        micro = min(self.problem.micro, self.batch)
        speeds = {}
        for name, pipe in self.pipes.items():
            share = max(pipe.share, micro)
            route = self.route(self._with_share(name, share))
            speeds[name] = 1 / (self.problem.fill * (route.each_s / micro or route.step_s / share))
        return speeds

    def _orders(self) -> Iterator[Sequence[str]]:
        names = [*self.pipes]
        yield names
        starts: dict[int, str] = {}
        for name in names:
            starts.setdefault(self.problem.cluster.island_of(name), name)
        for start in [*starts.values()][:STARTS]:
            yield from self.link_orders(names, start)

    def _strides(self, workers: Sequence[str], growth: float) -> Sequence[float]:
        """A fixed run keeps the job's batch. Other planners place a single pipeline."""
        return [1] if len(workers) > 1 else []

    def _methods(self, shares: Shares, group: Group) -> Iterable[Method]:
        return self.methods(group) if all(map(self.fits, self.with_shares(shares))) else ()
