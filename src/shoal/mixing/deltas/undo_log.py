"""Records from which a round's change of the agreed weights is taken back to the bit.

Subtracting the update restores an element, except for the last bits that the addition has rounded away. One byte holds
those, even for the large updates of a loss spike. The few elements that have lost more are kept as they were.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

LARGE_MODEL = 1 << 26
"""A model with fewer trained parameters keeps plain copies, which take fewer operators."""
ESCAPE = -128


@dataclass(frozen=True, slots=True)
class Copy:
    values: Tensor

    def before(self, after: Tensor) -> Tensor:
        return self.values


@dataclass(frozen=True, slots=True)
class Corrections:
    """It is kept on the host.

    Args:
        update: computes the update again.
        errors: of the subtraction, in units of the last place; `ESCAPE` where that does not fit into a byte.
        escaped: the earlier values of those elements.
    """

    update: Callable[[], Tensor]
    errors: Tensor
    escaped: Tensor

    @classmethod
    def of(cls, before: Tensor, after: Tensor, update: Tensor, again: Callable[[], Tensor]) -> Corrections:
        """For vectors in float32."""
        errors = (after - update).view(torch.int32).sub_(before.view(torch.int32))
        escapes = (errors <= ESCAPE).logical_or_(errors >= -ESCAPE)
        return cls(again, errors.masked_fill_(escapes, ESCAPE).to(torch.int8).cpu(), before[escapes].cpu())

    def before(self, after: Tensor) -> Tensor:
        """The values from which the update has led to `after`."""
        values = (after - self.update()).cpu()
        values.view(torch.int32).sub_(self.errors)
        return values.masked_scatter_(self.errors == ESCAPE, self.escaped).to(after.device)


type Record = Copy | Corrections
