"""How long an operator takes on a device: learned from a short profile over shapes, one small regressor for each kind
of operator (the fine-grained GPU performance model).

An operator's call has `Sizes`. A `Curve` says the seconds of its passes where they are within what was measured, and
None elsewhere; `fit` makes it of `Point`s. `KNOWN` are the operators that are profiled, each with an example to time.
`seconds_of` adds up what a layer's operators take.
"""

from shoal.core.durations.curve import Curve, Side
from shoal.core.durations.fit import Point, fit
from shoal.core.durations.known import KNOWN, Example, Known
from shoal.core.durations.layers import Estimate, seconds_of
from shoal.core.durations.sizes import Sizes

__all__ = ["KNOWN", "Curve", "Estimate", "Example", "Known", "Point", "Side", "Sizes", "fit", "seconds_of"]
