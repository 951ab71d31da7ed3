"""GWTF: several replicas of every stage, with each micro-batch routed individually through the stage replicas.

Data nodes hold the first and last layers. The layers between are cut into stages of equal work, and devices are
assigned so that the slowest stage is as fast as possible.

Source: GWTF (arXiv 2509.21221) for data nodes, stage replicas and flows. The search for the number of stages is
Shoal's own.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise

from pydantic import Field

from shoal.core.graph import OpGraph
from shoal.core.plan import split
from shoal.errors import UserError
from shoal.planners._assemble import edges_of
from shoal.planners._protocol import Draft, Problem, Score, Stage
from shoal.planners.costs.estimate import Estimator
from shoal.planners.search.baseline import checked
from shoal.planners.search.driver import rank
from shoal.utils import registry

LEAST = 2
"""The fewest replicas of a stage if there are enough devices: a single device could not be replaced after a failure."""
MOST = 12
"""The maximum number of intermediate stages to try."""


class Options(registry.Options):
    stages: int | None = Field(
        None,
        ge=1,
        description="Stages between the data nodes' first and last. By default the fastest. Raise it if the devices"
        " have too little memory; lower it if many fail.",
    )


def pools(problem: Problem, options: Options, score: Callable[[Draft], Score]) -> Draft:
    first, last = data_layers(problem.graph)
    count, devices = last - first, len(problem.cluster.devices)
    most = min(count, devices - 1)
    if most < 1 or (options.stages or 1) > most:
        why = f"{count} layers between those of the data nodes, and {devices} devices"
        hint = f"write {most} or less" if most > 0 else 'write plan.name = "data-parallel"'
        raise UserError(
            f"{why} are too few for this many stages", key="plan.stages", value=options.stages or 1, hint=hint
        )
    estimator = Estimator(problem)
    safe = [n for n in range(1, min(most, MOST) + 1) if LEAST * (n + 1) <= devices] or [1]
    tried = [options.stages] if options.stages else safe
    drafts = [_draft(problem, estimator, first, last, stages) for stages in tried]
    drafts.sort(key=lambda draft: rank(estimator(draft)))
    return checked(problem, min(drafts[:3], key=lambda draft: rank(score(draft))), score)


def data_layers(graph: OpGraph) -> tuple[int, int]:
    """(n, m): data nodes hold the layers before n and those from m on, and with them every parameter that several
    layers use."""
    first, last = 1, len(graph.layers) - 1
    while first < last:
        parts = [tuple(range(first)), *((k,) for k in range(first, last)), tuple(range(last, len(graph.layers)))]
        stages = [Stage("", part) for part in parts]
        shared = [edge for edge in edges_of(graph, stages) if edge.per_step]
        ends = {0, len(stages) - 1}
        inner = [k for edge in shared for k in (edge.source, *edge.targets) if k not in ends]
        if not inner:
            break
        # The data nodes take this stage and all stages between it and the nearer end of the model.
        depth = min(inner, key=lambda k: min(k, len(stages) - 1 - k))
        if depth <= len(stages) - 1 - depth:
            first += depth
        else:
            last -= len(stages) - 1 - depth
    return first, last


def _draft(problem: Problem, estimator: Estimator, first: int, last: int, stages: int) -> Draft:
    """A candidate with `stages` intermediate stages."""
    layers = [tuple(range(a, z)) for a, z in pairwise(_cuts(problem, first, last, stages))]
    ends = (tuple(range(first)), tuple(range(last, len(problem.graph.layers))))
    held = [ends, *((part,) for part in layers)]

    def seconds(device: str, parts: Sequence[tuple[int, ...]]) -> float:
        found = [estimator.part(Stage(device, part)) for part in parts]
        return max(sum(part.forward_s + part.backward_s for part in found), 1e-12)

    devices = sorted(problem.cluster.devices, key=lambda device: (-device.flops, device.name))
    rates = {device.name: tuple(1.0 / seconds(device.name, parts) for parts in held) for device in devices}
    members = _shared_out(rates, min(LEAST, len(devices) // len(held)))
    count = min(max(map(len, members)), problem.batch)
    parts = [ends[0], *layers, ends[1]]
    shares = split(problem.batch, [str(n) for n in range(count)])
    routes = []
    for n, share in enumerate(shares.values()):
        data, *relays = (pool[n % len(pool)] for pool in members)
        routes.append((share, tuple(Stage(*each) for each in zip((data, *relays, data), parts, strict=True))))
    return Draft(routes=tuple(routes), micro=min(problem.micro, problem.batch), flows=True)


def _shared_out(rates: Mapping[str, tuple[float, ...]], least: int) -> list[list[str]]:
    """Assign at least `least` devices to each pool, then speed up the slowest pool by single moves and swaps.

    Args:
        rates: device → its throughput in each pool.
    """
    pools: list[list[str]] = [[] for _ in next(iter(rates.values()))]
    sums = [0.0] * len(pools)

    def put(device: str, k: int, sign: int = 1) -> None:
        (pools[k].append if sign > 0 else pools[k].remove)(device)
        sums[k] += sign * rates[device][k]

    for device, rate in rates.items():
        put(device, min(range(len(pools)), key=lambda k: (len(pools[k]) >= least, sums[k], rate[k])))
    for _ in rates:
        slow = min(range(len(pools)), key=lambda k: sums[k])
        mine = {None: None} | {rates[device]: device for device in reversed(pools[slow])}
        best, change = sums[slow], None
        for k, pool in enumerate(pools):
            for theirs in {rates[device]: device for device in reversed(pool)}.values() if k != slow else ():
                for back in mine.values():
                    if back is None and len(pool) <= least:
                        continue
                    here = sums[slow] + rates[theirs][slow] - (rates[back][slow] if back else 0.0)
                    there = sums[k] - rates[theirs][k] + (rates[back][k] if back else 0.0)
                    if min(here, there) > best * (1 + 1e-9):
                        best, change = min(here, there), (k, theirs, back)
        if change is None:
            break
        k, theirs, back = change
        put(theirs, k, -1)
        put(theirs, slow)
        if back is not None:
            put(back, slow, -1)
            put(back, k)
    return [sorted(pool) for pool in pools]


def _cuts(problem: Problem, first: int, last: int, stages: int) -> list[int]:
    """Boundaries of non-empty stages of nearly equal work, from `first` to `last`."""
    work = [layer.forward_flops + layer.backward_flops for layer in problem.graph.layers]
    total, cuts = sum(work[first:last]), [first]
    for n in range(1, stages):
        places = range(cuts[-1] + 1, last - (stages - n) + 1)
        cuts.append(min(places, key=lambda k, aim=total * n / stages: abs(sum(work[first:k]) - aim)))
    return [*cuts, last]


kind = "planners"
strategy = pools
