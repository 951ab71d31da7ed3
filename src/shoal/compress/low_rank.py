"""Two thin factors of a nearly square matrix that the elements are laid out in."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from pydantic import Field
from torch import Generator, Tensor
from torch.nn import functional as F

from shoal.compress._device import as_finite_as, at_hand, sent
from shoal.compress._lossy import CodecOptions, Layout, Lossy, wide
from shoal.utils.finite import finite

_SEED = 0x10_7A_9C
"""Of the start where there is no generator."""


class Options(CodecOptions):
    rank: int = Field(default=4, ge=1, description="Columns of the factors. Raise it if the loss suffers.")


class LowRank(Lossy):
    """P [rows, rank] and Q [columns, rank] for the matrix M [rows, columns] of the elements in their order, filled up
    with zeros: rank · (rows + columns) values, with rows and columns about the root of numel.

    P is an orthonormal basis of M times M' times a random start, and Q = M' P, so what arrives is M's projection on P:
    never longer than M, and exact where M has that rank. Both are scaled alike, so that neither leaves its dtype's
    range. If an element is not finite, all values that travel are NaN.

    A codec knows the number of elements, not the shape of a parameter, and has no memory. `power-sgd` among the
    mixings works on parameters as matrices, sums the factors themselves, and starts from those of the step before.

    Source: Vogels, Karimireddy and Jaggi, PowerSGD (NeurIPS 2019).
    """

    def __init__(self, options: Options | None = None) -> None:
        self.rank = (options or Options()).rank
        self.name = f"low-rank/{self.rank}"

    def contraction(self, numel: int) -> float:
        """A random subspace of that rank holds so much of M in the mean; one that M was used for holds more."""
        rows, columns = nearly_square(numel)
        return min(1.0, self.rank / max(1, min(rows, columns)))

    def layout(self, numel: int, dtype: torch.dtype) -> Layout:
        rows, columns = nearly_square(numel)
        rank = min(self.rank, rows, columns)
        return [(dtype, rows * rank), (dtype, columns * rank)]

    def pack(self, x: Tensor, generator: Generator | None) -> tuple[Tensor, ...]:
        rows, columns = nearly_square(x.numel())
        rank = min(self.rank, rows, columns)
        if at_hand(x) and not finite(x):
            return x.new_full((rows * rank,), torch.nan), x.new_full((columns * rank,), torch.nan)
        known = x if at_hand(x) else x.nan_to_num(0.0, 0.0, 0.0)
        matrix = F.pad(known.to(wide(x.dtype)), (0, rows * columns - x.numel())).view(rows, columns)
        largest = matrix.abs().max()
        matrix = matrix / torch.where(largest > 0, largest, 1)  # squares may leave the range otherwise
        start = torch.randn(rows, rank, generator=generator or torch.Generator().manual_seed(_SEED))
        p = orthonormal(matrix @ orthonormal(matrix.T @ sent(start, x.device).to(matrix)))
        q, root = matrix.T @ p, largest.sqrt()
        made = [(factor * root).to(x.dtype).reshape(-1) for factor in (p, q)]
        return tuple(made if at_hand(x) else (as_finite_as(x, factor) for factor in made))

    def unpack(self, parts: Sequence[Tensor], numel: int, dtype: torch.dtype) -> Tensor:
        rows, columns = nearly_square(numel)
        p, q = (part.to(wide(dtype)).view(size, -1) for part, size in zip(parts, (rows, columns), strict=True))
        limit = torch.finfo(dtype).max
        return (p @ q.T).clamp_(-limit, limit).to(dtype).reshape(-1)[:numel]


def nearly_square(numel: int) -> tuple[int, int]:
    """Rows and columns of the matrix of `numel` elements: the least square side, and no more rows than are begun."""
    columns = math.isqrt(max(0, numel - 1)) + 1 if numel else 0
    return (-(-numel // columns) if columns else 0), columns


def orthonormal(matrix: Tensor) -> Tensor:
    """An orthonormal basis of the columns of `matrix` [rows, rank], rank ≤ rows; filled up where they are dependent."""
    return torch.linalg.qr(matrix).Q


strategy = LowRank
