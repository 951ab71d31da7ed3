"""Low-rank approximation of the tensor, reshaped into a nearly square matrix.

n elements take about 2 · rank · √n values. The codec is stateless and ignores parameter shapes; the `power-sgd`
synchronisation algorithm uses the real shapes, all-reduces the factors and warm-starts them from the previous step.

Source: Vogels, Karimireddy and Jaggi, PowerSGD (NeurIPS 2019).
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from pydantic import Field
from torch import Generator, Tensor
from torch.nn import functional as F

from shoal.compress._device import at_hand, propagate_nan
from shoal.compress._lossy import CodecOptions, Layout, Lossy, wide
from shoal.devices.gpu import to_device
from shoal.tensors.finite import finite

_SEED = 0x10_7A_9C
"""Seeds the random start if no generator is given."""


class Options(CodecOptions):
    rank: int = Field(default=4, ge=1, description="Columns of the factors. Raise it if the loss suffers.")


class LowRank(Lossy):
    """Sends P [rows, rank] and Q [columns, rank] for the zero-padded matrix M [rows, columns] of the elements.

    P is an orthonormal basis of M M' S for a random start S, and Q = M' P. The decoded matrix is M's projection onto P:
    its norm is at most M's, and it is exact if M has at most that rank. Both factors are scaled equally to stay within
    their dtype's range. If any element is not finite, all values sent are NaN.
    """

    def __init__(self, options: Options | None = None) -> None:
        self.rank = (options or Options()).rank
        self.name = f"low-rank/{self.rank}"

    def contraction(self, numel: int) -> float:
        """A random subspace of this rank captures this share of M in expectation; one computed from M captures more."""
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
        p = orthonormal(matrix @ orthonormal(matrix.T @ to_device(start, x.device).to(matrix)))
        q, root = matrix.T @ p, largest.sqrt()
        made = [(factor * root).to(x.dtype).reshape(-1) for factor in (p, q)]
        return tuple(made if at_hand(x) else (propagate_nan(x, factor) for factor in made))

    def unpack(self, parts: Sequence[Tensor], numel: int, dtype: torch.dtype) -> Tensor:
        rows, columns = nearly_square(numel)
        p, q = (part.to(wide(dtype)).view(size, -1) for part, size in zip(parts, (rows, columns), strict=True))
        limit = torch.finfo(dtype).max
        return (p @ q.T).clamp_(-limit, limit).to(dtype).reshape(-1)[:numel]


def nearly_square(numel: int) -> tuple[int, int]:
    """(rows, columns) for `numel` elements: ceil(√numel) columns, and as few rows as possible."""
    columns = math.isqrt(max(0, numel - 1)) + 1 if numel else 0
    return (-(-numel // columns) if columns else 0), columns


def orthonormal(matrix: Tensor) -> Tensor:
    """An orthonormal basis of the columns of `matrix` [rows, rank], rank ≤ rows; completed if they are dependent."""
    return torch.linalg.qr(matrix).Q


strategy = LowRank
