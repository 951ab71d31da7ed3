"""Quantisation with one scale per block of elements, for any number of levels up to 127."""

from __future__ import annotations

import math
from collections.abc import Sequence
from types import ModuleType
from typing import Literal

import torch
from pydantic import Field
from torch import Generator, Tensor
from torch.nn import functional as F

from shoal.compress._device import checked, uniform
from shoal.compress._fused import kernels_for
from shoal.compress._lossy import CodecOptions, Layout, Lossy, received, wide
from shoal.compress._protocol import Packet

_NEGATIVE, _TOO_LOW = "a negative scale", "an element below the lowest level {}"


class Options(CodecOptions):
    block: int = Field(
        default=256,
        ge=1,
        description="Consecutive elements that share a scale. Lower it if outliers round their neighbours to zero.",
    )
    rounding: Literal["nearest", "random"] = Field(
        default="nearest",
        description='"nearest" has the smaller error; "random" (stochastic rounding) is unbiased, as ECD-PSGD'
        " requires.",
    )


class Blockwise(Lossy):
    """Rounds each element to q/`levels` times the largest magnitude in its block, with integer |q| ≤ `levels`.

    That magnitude is sent in float32 (float64 for float64 tensors), so it decodes exactly, as does a block of equal
    elements. A block with one non-finite element decodes to non-finite elements only.

    Stochastic rounding maps r + f levels, 0 ≤ f < 1, to r + 1 with probability f and to r otherwise. It is unbiased,
    with a variance of f (1 - f) levels², the minimum for unbiased rounding.

    Source: Alistarh et al., "QSGD: Communication-Efficient SGD via Gradient Quantization and Encoding", NeurIPS 2017.
    """

    kind: str
    levels: int

    def __init__(self, options: Options | None = None) -> None:
        options = options or Options()
        self.block, self.unbiased = options.block, options.rounding == "random"
        self.name = f"{self.kind}/{self.block}" + ("/random" if self.unbiased else "")
        self.grain = 0 if self.unbiased else self.block
        """Splitting a vector at multiples of this size does not change its encoding; 0 if no size qualifies."""

    def contraction(self, numel: int) -> float:
        """Of a block's B elements the largest, a, is exact. Each other has an error of at most h = a/(2 levels) and at
        most its own size. The worst block has B - 1 elements equal to h, all lost: δ = a² / (a² + (B - 1) h²).

        With stochastic rounding an element e has variance e (a/levels - e), and 1 - δ is the maximum over e of B - 1
        such variances divided by a² + (B - 1) e²."""
        others = max(0, min(self.block, numel) - 1)
        if self.unbiased:
            return max(0.0, 1 - (math.sqrt(1 + others / self.levels**2) - 1) / 2)
        return 1 / (1 + others / (2 * self.levels) ** 2)

    def layout(self, numel: int, dtype: torch.dtype) -> Layout:
        return [self.quanta(numel), (wide(dtype), math.ceil(numel / self.block))]

    def quanta(self, numel: int) -> tuple[torch.dtype, int]:
        """Dtype and size of the part that holds q."""
        return torch.int8, numel

    def pack(self, x: Tensor, generator: Generator | None) -> tuple[Tensor, ...]:
        """Raises: ValueError: rounding is random, and there is no generator."""
        x = x.to(wide(x.dtype))
        if not self.unbiased and (kernels := kernels_for(x)):
            return self._pack_fused(kernels, x, x[:0], x[:0])
        quanta, scale = self._quantise(x, generator)
        return self.to_bytes(quanta), scale

    def unpack(self, parts: Sequence[Tensor], numel: int, dtype: torch.dtype) -> Tensor:
        out = parts[1].new_empty(numel)
        if kernels := kernels_for(out):
            return self._unpack_fused(kernels, parts, out, add=False).to(dtype)
        return self._dequantise(self.from_bytes(parts[0], numel), parts[1], dtype)

    def to_bytes(self, quanta: Tensor) -> Tensor:
        """The packet's part for the int8 vector `quanta`, which it may overwrite."""
        return quanta

    def from_bytes(self, packed: Tensor, numel: int) -> Tensor:
        """The inverse of `to_bytes`."""
        return packed

    def encode_with_error(self, x: Tensor, carried: Tensor, error: Tensor) -> Packet | None:
        """`shoal.compress.encode_with_error` in one pass; None if no kernel applies."""
        kernels = self.codes(x.numel(), x.dtype) and not self.unbiased and kernels_for(x, carried, error)
        if not kernels or not x.shape == carried.shape == error.shape == (x.numel(),):
            return None
        return Packet(self._pack_fused(kernels, x.detach(), carried, error))

    def decode_into(self, packet: Packet, out: Tensor, *, add: bool) -> bool:
        """`shoal.compress.decode_into` in one pass; False if no kernel applies."""
        if kernels := self.codes(out.numel(), out.dtype) and kernels_for(out):
            parts = received(packet, self.layout(out.numel(), out.dtype), out.device)
            self._unpack_fused(kernels, parts, out.view(-1), add=add)
        return bool(kernels)

    def _pack_fused(self, kernels: ModuleType, x: Tensor, carried: Tensor, error: Tensor) -> tuple[Tensor, Tensor]:
        packed, scale = (x.new_empty(size, dtype=dtype) for dtype, size in self.layout(x.numel(), x.dtype))
        block, codes = min(self.block, x.numel()), packed.view(torch.uint8).numpy()
        kernels.quantise(x.numpy(), carried.numpy(), error.numpy(), block, self.levels, codes, scale.numpy())
        return packed, scale

    def _unpack_fused(self, kernels: ModuleType, parts: Sequence[Tensor], out: Tensor, *, add: bool) -> Tensor:
        codes, scale = parts[0].contiguous().view(torch.uint8).numpy(), parts[1].contiguous().numpy()
        if (scale < 0).any():
            raise ValueError(_NEGATIVE)
        if kernels.is_below_levels(codes, out.numel(), self.levels):
            raise ValueError(_TOO_LOW.format(-self.levels))
        kernels.dequantise(codes, scale, min(self.block, out.numel()), self.levels, out.numpy(), add)
        return out

    def _quantise(self, x: Tensor, generator: Generator | None) -> tuple[Tensor, Tensor]:
        rows = self._rows(x)
        scale = rows.abs().amax(1)
        usable = torch.where(scale > 0, scale, torch.inf)  # for a zero or NaN block, x/inf is 0 or NaN
        exact = rows.div(usable[:, None]).mul_(self.levels)
        rounded = self._round_stochastically(exact, generator) if self.unbiased else exact.round_()
        return rounded.nan_to_num_(0.0).to(torch.int8).view(-1)[: x.numel()], scale

    def _dequantise(self, q: Tensor, scale: Tensor, dtype: torch.dtype) -> Tensor:
        scale = checked(scale, ((scale < 0).any(), _NEGATIVE), (q.min() < -self.levels, _TOO_LOW.format(-self.levels)))
        rows = self._rows(q.to(wide(dtype))).div_(self.levels)
        return rows.mul_(scale[:, None]).to(dtype).view(-1)[: q.numel()]

    def _round_stochastically(self, exact: Tensor, generator: Generator | None) -> Tensor:
        if generator is None:
            raise ValueError(f"{self.name} rounds stochastically and needs a generator")
        drawn, low = uniform(exact, generator), exact.floor()
        return low.add_(drawn < exact - low)

    def _rows(self, x: Tensor) -> Tensor:
        """`x` with one block per row, the last padded with zeros. May be a view of `x`."""
        block = min(self.block, x.numel())  # a peer may name any block size
        return F.pad(x, (0, -x.numel() % block)).view(-1, block)
