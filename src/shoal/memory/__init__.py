"""Memory strategies: whether parameters and activations stay on the device or are offloaded between uses. Choosing the
strategy that fits belongs to `shoal.planners.memory`.

A GPU offloads to host memory and a CPU device to disk; names with ``below`` refer to this offload storage. Each public
module is one strategy, listed by ``shoal list memory`` and chosen in a job's ``[memory]`` table or a plan's
`Segment.memory`. All combine with activation checkpointing (`Segment.recompute`), and all but `lean` give bit-identical
results.

`cost` gives a strategy's memory use, `Streams` its transfers and `Bus` their timing; planners (through `times`) and
simulations share these models. `make` constructs the strategy.
"""

from shoal.memory._gradients import Gradients
from shoal.memory._keeper import Keeper
from shoal.memory._moves import Bus, Move, times
from shoal.memory._place import Place, is_large
from shoal.memory._protocol import cost, make
from shoal.memory._spill import evict as evict
from shoal.memory._spill import spilling as spilling
from shoal.memory._spill import unspill as unspill
from shoal.memory._types import Below, LeanSizes, Part
from shoal.memory._working import MOMENTUM_DTYPE, WORKING_DTYPE, LeanKeeper, castable

__all__ = [
    "MOMENTUM_DTYPE",
    "WORKING_DTYPE",
    "Below",
    "Bus",
    "Gradients",
    "Keeper",
    "LeanKeeper",
    "LeanSizes",
    "Move",
    "Part",
    "Place",
    "castable",
    "cost",
    "is_large",
    "make",
    "times",
]
