"""The same number of layers for every device, in the order of their names: the baseline that ignores everything."""

from __future__ import annotations

from collections.abc import Callable
from itertools import accumulate

from shoal.core.plan import split
from shoal.planners._baseline import checked, devices_by_name, one_route
from shoal.planners._protocol import Draft, Problem, Score
from shoal.utils.registry import NoOptions

Options = NoOptions


def even(problem: Problem, options: NoOptions, score: Callable[[Draft], Score]) -> Draft:
    """One pipeline through all devices; the first ones take one layer more where the number does not divide.

    With more devices than layers the slowest are left out. FusionLLM's "equal-number" baseline.

    Raises:
        UserError: it does not fit into the devices' memory.
    """
    devices = devices_by_name(problem)
    sizes = split(len(problem.graph.layers), devices)
    return checked(problem, one_route(problem, devices, [0, *accumulate(sizes.values())]), score)


strategy = even
