"""FPDeep: one pipeline with work in proportion to device speed, splitting large layers between neighbours.

It suits models with a few large layers, on fast links. Cuts inside a layer fall between whole heads, columns or
channels. A device with too little memory for its share gets less. Links affect only the order of the devices.

A long chain idles while each step fills and drains it. ``plan.schedule = "zero-bubble"`` recovers most of that time.

Source: Wang et al., "FPDeep: Scalable Acceleration of CNN Training on Deeply-Pipelined FPGA Clusters", IEEE
Transactions on Computers 2020.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate, pairwise

from pydantic import Field

from shoal.errors import UserError
from shoal.planners._protocol import Draft, Problem, Score, Splits, Stage
from shoal.planners.costs.estimate import Estimator
from shoal.planners.costs.partition import ROUNDING
from shoal.planners.costs.split import over
from shoal.planners.search.baseline import checked
from shoal.planners.search.order import island_path
from shoal.utils import registry, schema

ROUNDS = 8
"""Iterations that correct the shares by the devices' estimated time and memory."""
ROOM = 0.95
"""The target fraction of memory for a device that was overfull."""


class Options(registry.Options):
    devices: tuple[str, ...] | None = Field(
        None, description="The pipeline's devices, in order. By default all, with fast links between neighbours."
    )


def fpdeep(problem: Problem, options: Options, score: Callable[[Draft], Score]) -> Draft:
    estimator, found = Estimator(problem), list[tuple[tuple[int, float], Draft]]()
    shares = {name: problem.cluster.device(name).flops for name in _chain(problem, estimator, options)}
    for _ in range(ROUNDS):
        draft = shared_out(problem, shares)
        told = estimator(draft)
        found.append(((len(told.overfull), max(told.compute_s.values())), draft))
        shares = _corrected(estimator, draft, told, shares)
    return checked(problem, min(found, key=lambda each: each[0])[1], score)


def shared_out(problem: Problem, shares: Mapping[str, float]) -> Draft:
    """A pipeline that gives each device work in proportion to its share, to within half a unit at either end."""
    total = sum(layer.flops for layer in problem.graph.layers)
    ends = [total * end / sum(shares.values()) for end in accumulate(shares.values())]
    splits = _splits(problem, ends[:-1])
    done, stages = 0.0, {name: list[int]() for name in shares}
    for k, layer in enumerate(over(problem, splits).graph.layers):
        at = bisect_left(ends, (done + layer.flops / 2) * (1 - ROUNDING))
        stages[list(shares)[min(at, len(ends) - 1)]].append(k)
        done += layer.flops
    route = tuple(Stage(name, tuple(layers)) for name, layers in stages.items() if layers)
    return Draft(routes=((problem.batch, route),), micro=min(problem.micro, problem.batch), splits=splits)


def _splits(problem: Problem, ends: Sequence[float]) -> Splits:
    """Split every region in which a device's work ends, at the nearest unit."""
    units = {region.name: region.units for region in problem.graph.regions if region.flops}
    done, found = 0.0, dict[str, tuple[int, ...]]()
    for layer in over(problem, tuple((name, (count,)) for name, count in units.items())).graph.layers:
        if layer.part is not None:
            count = units[layer.part[0]]
            inside = {round((end - done) / layer.flops * count) for end in ends if done < end < done + layer.flops}
            sizes = tuple(b - a for a, b in pairwise(sorted({0, *inside, count})))
            if len(sizes) > 1:
                found[layer.part[0]] = sizes
        done += layer.flops
    return tuple(found.items())


def _chain(problem: Problem, estimator: Estimator, options: Options) -> list[str]:
    peers = problem.cluster.peers
    for name in options.devices or ():
        if name not in peers:
            raise UserError("no such device", key="plan.devices", value=name, hint=schema.nearest(name, peers))
    if options.devices:
        return list(dict.fromkeys(options.devices))
    there, _ = estimator.chain.cut_bytes(min(problem.micro, problem.batch))
    return [name for island in island_path(peers, estimator.wires, max(there)) for name in island]


def _corrected(estimator: Estimator, draft: Draft, told: Score, shares: Mapping[str, float]) -> dict[str, float]:
    """New shares from each device's attained speed, reduced where it is overfull."""
    layers, ((_, stages),) = over(estimator.problem, draft.splits).graph.layers, draft.routes
    found = dict(shares)
    for stage in stages:
        name, work = stage.device, sum(layers[k].flops for k in stage.layers)
        room = estimator.memory.room(name) / told.memory[name]
        found[name] = shares[name] * ROOM * room if room < 1 else work / told.compute_s[name]
    return found


cuts_inside_layers = slices_weights = True
kind = "planners"
strategy = fpdeep
