"""Where a block or an activation is between its uses (seam ``memory``): on the device, or one level below it.

Below a GPU is the memory of its host; below a CPU device, whose memory that is, a disk. Each answer is one file,
listed by ``shoal list memory``; a job names one in ``[memory]``, and a plan in every `Segment.memory`. What a device
forgets and computes a second time is another question, `Segment.recompute`, and goes with each of them.

`cost` says what a choice comes to in bytes, on the device and below it. `Streams` says what its passes move, and `Bus`
how long they take then; plans (`times`), predictions, rehearsals and their pictures all ask these two. `make` gives a
worker what holds its tensors in that way.
"""

from shoal.memory._gradients import Gradients
from shoal.memory._keeper import Keeper
from shoal.memory._moves import Bus, Move, Streams, Times, times
from shoal.memory._place import Place, is_large
from shoal.memory._protocol import Below, Cost, Memory, Part, cost, make
from shoal.memory._spill import evict as evict
from shoal.memory._spill import spilling as spilling
from shoal.memory._spill import unspill as unspill

__all__ = [
    "Below",
    "Bus",
    "Cost",
    "Gradients",
    "Keeper",
    "Memory",
    "Move",
    "Part",
    "Place",
    "Streams",
    "Times",
    "cost",
    "is_large",
    "make",
    "times",
]
