"""A baseline: one pipeline in the order of device names, with an equal number of layers per stage.

Any remaining layers go to the first stages. If there are more devices than layers, the slowest are left out. This is
FusionLLM's "equal-number" baseline.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import accumulate

from shoal.core.plan import split
from shoal.planners._protocol import Draft, Problem, Score
from shoal.planners.search.baseline import checked, devices_by_name, one_route
from shoal.utils.registry import NoOptions


def even(problem: Problem, options: NoOptions, score: Callable[[Draft], Score]) -> Draft:
    devices = devices_by_name(problem)
    sizes = split(len(problem.graph.layers), devices)
    return checked(problem, one_route(problem, devices, [0, *accumulate(sizes.values())]), score)


strategy = even
