"""The sizes of an operator call that determine its duration."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import NamedTuple


class Sizes(NamedTuple):
    """The shape of an operator call.

    Args:
        rows, width: of its output, or of a larger input: the product of all dimensions but the last, and the last.
        depth: products summed per output element, or the rows of an embedding table; otherwise 1.
    """

    rows: float
    width: float
    depth: float = 1.0

    @property
    def logs(self) -> tuple[float, float, float]:
        """Natural logarithms of the sizes, which are the regressor's inputs."""
        return math.log(self.rows), math.log(self.width), math.log(self.depth)

    @property
    def amounts(self) -> tuple[float, ...]:
        """The quantities that must be within the measured range: each size, the elements, and the products."""
        return *self, self.rows * self.width, self.rows * self.width * self.depth


def spread(low: Sizes, high: Sizes) -> Iterator[Sizes]:
    """An endless low-discrepancy sequence of sizes from `low` to `high`, on a log scale (the additive recurrence of
    Roberts 2018)."""
    golden = 1.2207440846057596  # the root of x⁴ = x + 1
    place = [0.5, 0.5, 0.5]
    while True:
        yield Sizes(*(a * (b / a) ** share for a, b, share in zip(low, high, place, strict=True)))
        place = [(share + golden ** -(k + 1)) % 1.0 for k, share in enumerate(place)]
