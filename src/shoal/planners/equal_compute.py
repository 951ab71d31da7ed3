"""A baseline: one pipeline in the order of device names, with equal compute time per stage.

Device speeds are taken into account; links and memory are not. If there are more devices than layers, the slowest are
left out. This is FusionLLM's "equal-compute" baseline.
"""

from __future__ import annotations

from collections.abc import Callable

from shoal.planners._protocol import Draft, Problem, Score
from shoal.planners.costs.chain import Chain
from shoal.planners.costs.partition import StageCosts, partition
from shoal.planners.search.baseline import checked, devices_by_name, one_route
from shoal.utils.registry import NoOptions


def equal_compute(problem: Problem, options: NoOptions, score: Callable[[Draft], Score]) -> Draft:
    devices = devices_by_name(problem)
    costs = StageCosts(Chain(problem))
    seconds = [costs.seconds(device) for device in devices]
    cuts = partition(seconds, [cost * cost for cost in seconds])
    return checked(problem, one_route(problem, devices, cuts), score)


strategy = equal_compute
