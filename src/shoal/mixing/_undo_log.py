"""Records from which a round's change of the agreed weights is taken back to the bit.

Subtracting the update restores most elements. The others have lost bits in the addition, and are kept as they were.
With the update's signs, that is about a quarter of a copy.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

LARGE_MODEL = 1 << 26
"""A model with fewer trained parameters keeps plain copies, which take fewer operators."""


@dataclass(frozen=True, slots=True)
class Copy:
    values: Tensor

    def before(self, after: Tensor) -> Tensor:
        return self.values


@dataclass(frozen=True, slots=True)
class Exceptions:
    """It is kept on the host.

    Args:
        update: computes the update again.
        mask, values: one bit for each element, and the earlier values of those whose bit is set.
    """

    update: Callable[[], Tensor]
    mask: Tensor
    values: Tensor

    @classmethod
    def of(cls, before: Tensor, after: Tensor, update: Tensor, again: Callable[[], Tensor]) -> Exceptions:
        """For vectors in float32."""
        differs = (after - update).view(torch.int32) != before.view(torch.int32)
        return cls(again, torch.from_numpy(np.packbits(differs.cpu().numpy())), before[differs].cpu())

    def before(self, after: Tensor) -> Tensor:
        """The values from which the update has led to `after`."""
        differs = torch.from_numpy(np.unpackbits(self.mask.numpy(), count=len(after))).bool()
        return (after - self.update()).cpu().masked_scatter_(differs, self.values).to(after.device)


type Record = Copy | Exceptions
