"""What counts of an operator's call for how long it takes."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import NamedTuple


class Sizes(NamedTuple):
    """Args:
    rows, width: of the tensor that it makes, or of a larger one that it reads: all dimensions but the last, and that.
    depth: products that are summed for each element, or rows of the table that it looks up; 1 where there are none.
    """

    rows: float
    width: float
    depth: float = 1.0

    @property
    def logs(self) -> tuple[float, float, float]:
        """Natural logarithms: times are curves in these."""
        return math.log(self.rows), math.log(self.width), math.log(self.depth)

    @property
    def amounts(self) -> tuple[float, ...]:
        """All that must be within what was measured: each size, the elements, and the products."""
        return *self, self.rows * self.width, self.rows * self.width * self.depth


def spread(low: Sizes, high: Sizes) -> Iterator[Sizes]:
    """Sizes between two, without end and without a pattern, as evenly spread by ratio as any number of them can be
    (the additive recurrence of Roberts 2018)."""
    golden = 1.2207440846057596  # the root of x⁴ = x + 1
    place = [0.5, 0.5, 0.5]
    while True:
        yield Sizes(*(a * (b / a) ** share for a, b, share in zip(low, high, place, strict=True)))
        place = [(share + golden ** -(k + 1)) % 1.0 for k, share in enumerate(place)]
