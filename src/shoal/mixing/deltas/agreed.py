"""The agreed weights of streamed deltas, for the code that carries them from one membership epoch to the next."""

from __future__ import annotations

from collections.abc import Iterable

from shoal.core.state import Block

AGREED = "adaptive.agreed"
"""Their key in `Block.mixing_state`."""
OVERLAP = 2
"""The usual steps from sending a delta to applying it: one for its transfer, and one for the members' unequal step
times."""
MOST_UNDONE = 8
"""No more rounds than these can be undone."""
SLAB = 1 << 23
"""The most elements that one operator of a round takes, so that its temporaries do not grow with the model. It is a
multiple of the blocks of signs."""
ROUND_SLABS = 8
"""The most temporaries of that size. An owner's step may need them while a pass runs."""


def agree_on_parameters(blocks: Iterable[Block]) -> None:
    """Take the parameters, which must be equal on all members, as the agreed weights."""
    for block in blocks:
        block.mixing_state[AGREED] = block.x.detach().to(block.g.dtype, copy=True)
