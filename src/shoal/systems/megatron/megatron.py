"""A baseline: Megatron-LM's uniform tensor, pipeline and data parallelism (PTD-P), with the fastest degrees.

Tensor-parallel groups lie within a host and have one size, which divides the number of attention heads. All stages have
equally many of the model's repeated layers, and all pipelines equally many samples. Hosts are used in name order, with
consecutive hosts in one pipeline. Surplus devices stay idle, the slowest first. With the ``interleaved`` schedule,
two stages per device are also tried.

Source: Narayanan et al., "Efficient Large-Scale Language Model Training on GPU Clusters Using Megatron-LM", SC 2021.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate

from pydantic import Field

from shoal.core.graph import OpGraph
from shoal.core.plan import split
from shoal.errors import UserError
from shoal.planners._protocol import Draft, Problem, Score
from shoal.planners.costs.estimate import Estimator
from shoal.planners.search.driver import fastest, rank
from shoal.planners.search.grouping import micro_sizes
from shoal.planners.search.state import Pipe, State
from shoal.utils import registry

most_devices = 64
"""Larger clusters take more than ten seconds."""

JUDGED = 4
"""The number of candidates that the caller's `score` evaluates."""


class Options(registry.Options):
    tensor: int | None = Field(None, ge=1, description="Devices per tensor-parallel group. By default the fastest.")
    pipeline: int | None = Field(
        None, ge=1, description="Stages per pipeline; the other devices form further replicas. By default the fastest."
    )


def megatron(problem: Problem, options: Options, score: Callable[[Draft], Score]) -> Draft:
    estimator = Estimator(problem)
    drafts = list(_drafts(problem, options))
    if not drafts:
        given = {key: value for key in ("tensor", "pipeline") if (value := getattr(options, key)) is not None}
        raise UserError(
            "the model and the devices cannot be divided with these degrees",
            key="plan",
            value=given,
            hint="plan.tensor must fit on one host and divide the model's heads; every stage needs a repeated layer",
        )
    drafts.sort(key=lambda draft: rank(estimator(draft)))
    return fastest(problem, drafts[:JUDGED], score)


def _drafts(problem: Problem, options: Options) -> Iterator[Draft]:
    first, last = repeated(problem.graph)
    for size, teams in _teams(problem):
        for depth in range(1, min(len(teams), last - first) + 1):
            if options.tensor not in (None, size) or options.pipeline not in (None, depth):
                continue
            width = min(len(teams) // depth, problem.batch)
            used = _fastest(problem, teams, width * depth)
            for turns in _turns(problem, depth, last - first):
                cuts = [0, *(first + n for n in accumulate(_equal(last - first, depth * turns)))]
                cuts[-1] = len(problem.graph.layers)
                replicas = zip(_equal(problem.batch, width), _by(depth, used), strict=True)
                pipes = tuple(Pipe(share, pipeline * turns, tuple(cuts)) for share, pipeline in replicas)
                yield from (State(pipes, micro).draft for micro in micro_sizes(problem))


def _turns(problem: Problem, depth: int, layers: int) -> tuple[int, ...]:
    """The possible numbers of stages per device."""
    return (1, 2) if problem.schedule == "interleaved" and 1 < depth <= layers // 2 else (1,)


def _equal(total: int, parts: int) -> list[int]:
    return list(split(total, [str(n) for n in range(parts)]).values())


def _by[T](size: int, members: Sequence[T]) -> list[tuple[T, ...]]:
    """`members` in tuples of `size`, dropping the remainder."""
    return [tuple(members[n : n + size]) for n in range(0, len(members) - size + 1, size)]


def repeated(graph: OpGraph) -> tuple[int, int]:
    """The index range of the repeated layers, such as a transformer's blocks; all layers if none repeat."""
    kinds = [(layer.trainable_numel, round(layer.flops)) for layer in graph.layers]
    (kind, times), *_ = sorted(Counter(kinds).items(), key=lambda each: -each[1] * each[0][1])
    places = [k for k, each in enumerate(kinds) if each == kind]
    return (places[0], places[-1] + 1) if times > 1 else (0, len(kinds))


def _teams(problem: Problem) -> Iterator[tuple[int, list[tuple[str, ...]]]]:
    """Every possible tensor-parallel size, with its groups host by host."""
    hosts: dict[str, list[str]] = {}
    for device in problem.cluster.devices:
        hosts.setdefault(device.host, []).append(device.name)
    units = {region.units for region in problem.graph.regions if region.join == "sum" and region.flops}
    for size in range(1, max(map(len, hosts.values())) + 1):
        if size > 1 and (not units or any(each % size for each in units)):
            continue
        yield size, [team for host in sorted(hosts) for team in _by(size, hosts[host])]


def _fastest(problem: Problem, teams: Sequence[tuple[str, ...]], count: int) -> list[tuple[str, ...]]:
    """The `count` fastest of `teams`, in their original order."""
    speed = {team: min(problem.cluster.device(name).flops for name in team) for team in teams}
    kept = set(sorted(teams, key=lambda team: -speed[team])[:count])
    return [team for team in teams if team in kept]


cuts_inside_layers = slices_weights = True
kind = "planners"
strategy = megatron
