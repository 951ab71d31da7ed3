"""An operator-level performance model: one small regressor per operator, fitted to a short profile over shapes. Taking
the timings belongs to `shoal.analysis.probe`.

`KNOWN` lists the profiled operators. `fit` turns timed `Point`s into a `Curve`, which predicts the seconds of a call
from its `Sizes`, within the measured range. `seconds_of` sums the predictions for a layer.
"""

from shoal.core.durations.curve import Curve, Side
from shoal.core.durations.fit import Point, fit
from shoal.core.durations.known import KNOWN, Example
from shoal.core.durations.layers import seconds_of
from shoal.core.durations.sizes import Sizes

__all__ = ["KNOWN", "Curve", "Example", "Point", "Side", "Sizes", "fit", "seconds_of"]
