"""Predict a job's step time, communication overlap and price under each synchronisation algorithm.

`step_time` predicts one plan, `forecasts` compares all algorithms, and `settle` applies a policy.
`crossover` finds the link speeds at which gossip beats all-reduce, and `advice` suggests settings for a job that
switches to gossip. `shoal.analysis.predict.planners` compares planners in the same way.
"""

from shoal.analysis.predict.advice import Suggestion, advice
from shoal.analysis.predict.choices import LIGHTER, Wanted
from shoal.analysis.predict.crossover import Crossover, crossover
from shoal.analysis.predict.forecast import Forecast, Forecasts, forecasts, forecasts_of, settle
from shoal.analysis.predict.step import at_once, estimated, step_time

__all__ = [
    "LIGHTER",
    "Crossover",
    "Forecast",
    "Forecasts",
    "Suggestion",
    "Wanted",
    "advice",
    "at_once",
    "crossover",
    "estimated",
    "forecasts",
    "forecasts_of",
    "settle",
    "step_time",
]
