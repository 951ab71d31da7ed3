"""The same seconds of computing for every device, in the order of their names: the baseline that ignores links."""

from __future__ import annotations

from collections.abc import Callable

from shoal.planners._baseline import checked, devices_by_name, one_route
from shoal.planners._chain import Chain
from shoal.planners._partition import StageCosts, partition
from shoal.planners._protocol import Draft, Problem, Score
from shoal.utils.registry import NoOptions

Options = NoOptions


def equal_compute(problem: Problem, options: NoOptions, score: Callable[[Draft], Score]) -> Draft:
    """One pipeline through all devices, cut so that the busiest one computes as little as possible and the
    others nearly as much.

    Devices' speeds count, links and memory do not. With more devices than layers the slowest are left out. FusionLLM's
    "equal-compute" baseline.

    Raises:
        UserError: it does not fit into the devices' memory.
    """
    devices = devices_by_name(problem)
    costs = StageCosts(Chain(problem))
    seconds = [costs.seconds(device) for device in devices]
    cuts = partition(seconds, [cost * cost for cost in seconds])
    return checked(problem, one_route(problem, devices, cuts), score)


strategy = equal_compute
