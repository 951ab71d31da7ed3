"""Replicas with equal cuts, priced with the methods of `adaptive`. Streamed deltas need such replicas.

For each depth, the devices of every island are divided into pipelines, the fastest together. Those that are left over
form pipelines across islands. `shoal.mixing.pricing.subsets` then chooses among the pipelines, and divides the batch.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby, pairwise

from torch import nn

from shoal.job import Job
from shoal.mixing.pricing.cut_costs import codec_steps
from shoal.mixing.pricing.group_links import Sizes
from shoal.mixing.pricing.job_prices import trains_all_weights
from shoal.mixing.pricing.subsets import Candidate
from shoal.planners._blocks import blocks_of
from shoal.planners._protocol import Problem, Score
from shoal.planners.costs.estimate import Estimator, RouteScore
from shoal.planners.search.grouping import counts
from shoal.planners.search.local_search import Search
from shoal.planners.search.pipeline_subsets import Methods, PipelineSubsets
from shoal.planners.search.state import Pipe, State, alone

MOST_REPLICAS = 64
"""Larger groups gain nothing, by `shoal.mixing.pricing.loss_costs`."""
CUTS = 3
"""For each depth, the cuts that suit so many kinds of pipelines are tried for all."""
METHODS = 3
"""The most methods that are kept for a layout, since a simulation may show that the first waits for its links."""
NEAR = 1.5
"""A layout may turn out to be the best if the formulas rank it within this factor of their best."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Replicas(Candidate):
    """A candidate with its pipelines. Its `step_s` is for samples of the mean length, and its `steps` include the cost
    of the codec between stages."""

    state: State

    @property
    def depth(self) -> int:
        return len(self.state.pipes[0].teams)

    @property
    def devices(self) -> list[str]:
        return [name for pipe in self.state.pipes for name in pipe.devices]


class ReplicaSearch:
    """The layouts of two or more replicas for the `problem` of `job`."""

    def __init__(self, job: Job, problem: Problem, model: nn.Module, methods: Methods) -> None:
        self.job = job
        self.problem = problem
        self._methods = methods
        self._estimator = Estimator(problem)
        self._search = Search(self._estimator)
        self._micro = min(problem.micro, problem.batch)
        self._sizes = _sizes_of(job, problem, model)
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
        subsets = PipelineSubsets(
            problem=self.problem,
            pipes={pipe.devices[0]: pipe for pipe in pipes},
            fractions=self._fractions(pipes[0].cuts),
            sizes=self._sizes,
            wires=self._estimator.wires,
            steps=self.job.run.steps,
            all_weights=trains_all_weights(self.job),
            route=self._route,
            fits=self._fits,
            methods=self._methods,
        )
        if subsets.least_s >= below_s:
            return
        coded_steps = codec_steps(self.job, len(pipes[0].teams) - 1)
        for candidates in subsets.search(below_s=below_s, slack=NEAR):
            state = State(subsets.with_shares(candidates[0].shares), self._micro)
            for candidate in candidates[:METHODS]:
                yield Replicas(
                    state=state,
                    shares=candidate.shares,
                    group=candidate.group,
                    method=candidate.method,
                    step_s=candidate.step_s,
                    steps=coded_steps * candidate.steps,
                )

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

    def _fits(self, pipe: Pipe) -> bool:
        route = self._route(pipe)
        memory = self._estimator.memory
        held = {name: nbytes + route.arriving[name] + memory.runtime[name] for name, nbytes in route.memory.items()}
        return not memory.shortages(held, route.stays)

    def _fractions(self, cuts: Sequence[int]) -> list[float]:
        trainable = self._estimator.chain.trainable
        return [float((trainable[stop] - trainable[start]) / trainable[-1]) for start, stop in pairwise(cuts)]


def _sizes_of(job: Job, problem: Problem, model: nn.Module) -> Sizes:
    """The buckets of the whole model."""
    trained = {name for name, parameter in model.named_parameters() if parameter.requires_grad}
    order = [name for op in reversed(problem.graph.ops) for name in op.parameters if name in trained]
    return Sizes(blocks_of(job, model, order, lambda name: None))
