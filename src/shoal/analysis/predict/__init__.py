"""How long a step would take under each mixing a job could use, whether its communication hides, and what it costs.

`step_time` says how long a step of a plan takes, `forecasts` looks at all mixings, `settle` chooses one, `crossover`
says where decentralised mixing begins to win, and `advice` what else to look at when a job goes from all-reduce to
gossip. `shoal.analysis.predict.planners` puts planners side by side in the same way.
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
