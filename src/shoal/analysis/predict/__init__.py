"""Predict a job's step time, communication overlap and price under each synchronisation algorithm. The formulas with
which planners search are in `shoal.planners.costs`.

`step_time` predicts one plan, `forecasts_of` compares all algorithms, and `settle` applies a policy.
`crossover` finds the link speeds at which gossip beats all-reduce, and `advice` suggests settings for a job that
switches to gossip. `shoal.analysis.predict.planners` compares planners in the same way.
"""

from shoal.analysis.predict.forecast import settle
from shoal.analysis.predict.step import step_time

__all__ = ["settle", "step_time"]
