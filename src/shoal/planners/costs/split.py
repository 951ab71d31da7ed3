"""Derive the problem for a candidate that splits regions of the model or has its own schedule."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace

from shoal.core.graph import OpGraph, split
from shoal.planners._protocol import Problem, Splits, Took
from shoal.planners.costs.tensor_parallel import TINY


def over(problem: Problem, splits: Splits, schedule: str | None = None) -> Problem:
    """`problem` with `splits` applied to its graph and with `schedule`. Shards inherit their layer's measurements.

    Raises:
        UserError: as `shoal.core.graph.split`.
    """
    problem = replace(problem, schedule=schedule or problem.schedule)
    if not splits:
        return problem
    graph = split(problem.graph, dict(splits))
    devices = {device for _, device in problem.efficiency}
    shares = {
        (layer.name, device): problem.efficiency.get((layer.whole or layer.name, device), 1.0)
        for layer in graph.layers
        for device in devices
    }
    return replace(problem, graph=graph, efficiency=shares, durations=_durations(problem, graph))


def _durations(problem: Problem, graph: OpGraph) -> dict[tuple[str, str], Took]:
    """Divide each layer's measured time among its shards in proportion to their roofline times."""
    found = {}
    for name in {device for _, device in problem.durations}:
        device, whole = problem.cluster.device(name), defaultdict[str, float](float)
        promised = [(layer, device.seconds(*layer.cost("F", 1)) or TINY) for layer in graph.layers]
        for layer, seconds in promised:
            whole[layer.whole or layer.name] += seconds
        for layer, seconds in promised:
            took, share = problem.durations[layer.whole or layer.name, name], seconds / whole[layer.whole or layer.name]
            found[layer.name, name] = Took(share * took.forward_s, share * took.backward_s)
    return found
