"""Planners: assign the model's layers and the batch to the devices of a cluster. It holds the default planners and what
all share, and those of single papers are in `shoal.systems`.

A planner maps a `Problem` to a `Draft`, a candidate plan: it cuts the layers into stages, places the stages on devices
and chooses the number of pipeline replicas. Each planner is one module, listed by ``shoal list planners``.

`estimate` predicts a candidate's step time and memory (an `Estimator` does so for many candidates), `as_run` expands
its tensor-parallel groups, `check` validates it, and `routes_of` converts it to the routes of a plan. `tried` lists the
planners that ``"auto"`` runs.
"""

from shoal.planners._assemble import routes_of
from shoal.planners._candidates import tried
from shoal.planners._check import check
from shoal.planners._protocol import Draft, Planner, Problem, Score, Stage
from shoal.planners.costs.estimate import Estimator, estimate
from shoal.planners.costs.teams import as_run

__all__ = [
    "Draft",
    "Estimator",
    "Planner",
    "Problem",
    "Score",
    "Stage",
    "as_run",
    "check",
    "estimate",
    "routes_of",
    "tried",
]
