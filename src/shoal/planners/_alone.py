"""Whether one machine that offloads would be faster than a plan that needs several."""

from __future__ import annotations

from dataclasses import replace

from shoal.core.plan import Plan
from shoal.planners._estimate import Estimator
from shoal.planners._fit import AUTO
from shoal.planners._protocol import Draft, Problem, Stage
from shoal.utils import registry
from shoal.utils.text import clock

CLEARLY = 0.9
"""It is reported if its step takes at most this fraction of the plan's: estimates are a few percent off."""


def faster_alone(problem: Problem, plan: Plan) -> list[str]:
    """A note for the user if a single device that offloads would be faster than `plan`."""
    if plan.prediction is None or len(plan.peers) < 2 or problem.graph.whole:
        return []
    estimator, layers = Estimator(replace(problem, memory=AUTO)), tuple(range(len(problem.graph.layers)))
    found = []
    for name in dict.fromkeys(estimator.alike.device.values()):
        score = estimator(Draft(routes=((problem.batch, (Stage(name, layers),)),), micro=problem.micro))
        if not score.overfull and (how := registry.split(score.stays[name].memory)[0]) != "resident":
            found.append((score.step_s, name, how))
    if not found or min(found)[0] > CLEARLY * plan.prediction.step_s:
        return []
    step_s, name, how = min(found)
    return [
        f"one machine with offloading is faster than this plan: {name} alone takes about {clock(step_s)} a step"
        f' instead of {clock(plan.prediction.step_s)}; train there with memory.name = "{how}" and a cluster of that'
        " device"
    ]
