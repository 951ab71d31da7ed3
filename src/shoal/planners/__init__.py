"""From a job and a cluster to a plan: who does what.

A planner cuts the layers of an operator graph into stages, gives each to a device, and decides how many such routes
share a step's samples: from a `Problem` to a `Draft`. `estimate` says what a draft would come to, `as_run` writes
out what several devices compute together, `check` refuses one that cannot be run, and `routes_of` writes it out as the
routes of a plan. Implementations: one file each, listed by ``shoal list planners``. To score many drafts of one
problem, make one `Estimator` and call it. `tried` says which planners are worth a try where none is named.
"""

from shoal.planners._assemble import routes_of
from shoal.planners._candidates import tried
from shoal.planners._check import check
from shoal.planners._estimate import Estimator, estimate
from shoal.planners._protocol import Draft, Planner, Problem, Score, Stage
from shoal.planners._teams import as_run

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
