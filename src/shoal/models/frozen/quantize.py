"""Block-wise quantisation of frozen weights to 8 or 4 bits. Every `BLOCK` consecutive elements share a scale.

Source of ``nf4``: Dettmers et al., "QLoRA: Efficient Finetuning of Quantized LLMs", NeurIPS 2023.
"""

from __future__ import annotations

from functools import cache

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from shoal.devices.kernels import dequantize_nf4
from shoal.models.frozen.scratch import scratch

BLOCK = 64
_HIGHEST = 127
_NF4 = (
    *(-1.0, -0.6961928009986877, -0.5250730514526367, -0.39491748809814453),
    *(-0.28444138169288635, -0.18477343022823334, -0.09105003625154495, 0.0),
    *(0.07958029955625534, 0.16093020141124725, 0.24611230194568634, 0.33791524171829224),
    *(0.44070982933044434, 0.5626170039176941, 0.7229568362236023, 1.0),
)
"""Fractions of a block's largest magnitude that are equally likely if weights are normally distributed."""
_SLICE = 2048
"""Blocks quantised at once: the temporaries stay in the CPU's cache."""
_LOW_BITS = 13
_UNDECIDED = 255
_PAIR = {2: torch.int32, 4: torch.int64, 8: torch.complex128}
"""Element size in bytes → a dtype of twice that size."""


def shapes(numel: int, kind: str) -> tuple[tuple[int, int], tuple[int, int]]:
    """Shapes of the codes and the scales of `numel` weights."""
    blocks = -(-numel // BLOCK)
    return (blocks, BLOCK if kind == "int8" else BLOCK // 2), (blocks, 1)


def quantize(weight: Tensor, kind: str) -> tuple[Tensor, Tensor]:
    """The int8 codes and bfloat16 scales of `weight`, for `kind` "int8" or "nf4".

    In a byte of nf4 codes, the high four bits come first, as in bitsandbytes.
    """
    of_codes, of_scales = shapes(weight.numel(), kind)
    codes, scales = weight.new_empty(of_codes, dtype=torch.int8), weight.new_empty(of_scales, dtype=torch.bfloat16)
    parts = zip(weight.reshape(-1).split(_SLICE * BLOCK), codes.split(_SLICE), scales.split(_SLICE), strict=True)
    for part, code, scale in parts:
        missing = -len(part) % BLOCK
        blocks = (F.pad(part, (0, missing)) if missing else part).to(torch.float32).view(-1, BLOCK)
        largest = blocks.abs().amax(1, keepdim=True)
        scale.copy_(largest / _HIGHEST if kind == "int8" else largest)
        fractions = blocks / torch.where(scale > 0, scale, 1).to(torch.float32)
        if kind == "int8":
            code.copy_(fractions.round_().clamp_(-_HIGHEST, _HIGHEST))
        else:
            code.copy_(_packed(fractions.cpu()))
    return codes, scales


def nf4_levels() -> Tensor:
    """The two values that each byte of nf4 codes stands for, [256, 2]."""
    return level_pairs(torch.tensor(_NF4))


def level_pairs(levels: Tensor) -> Tensor:
    """For each byte, the levels of its high and its low four bits."""
    byte = torch.arange(256)
    return levels[torch.stack([byte >> 4, byte & 15], 1)]


def dequantize(
    codes: Tensor, scales: Tensor, levels: Tensor | None, dtype: torch.dtype, *, transient: bool = False
) -> Tensor:
    """The values of some blocks, [blocks, BLOCK]. `levels` are `nf4_levels`; None for int8, and for bitsandbytes.

    Args:
        transient: the result may be overwritten by the next call.
    """

    def converted(name: str, values: Tensor, wide: torch.dtype) -> Tensor:
        into = scratch(name, values, values.numel(), wide) if transient else None
        return values.to(wide) if into is None else into.view(values.shape).copy_(values)

    if levels is None and codes.shape[1] < BLOCK:
        return dequantize_nf4(codes, scales, dtype)
    if levels is None:
        fractions = converted("tile", codes, dtype)
    else:
        pairs = levels.to(dtype).contiguous().view(_PAIR[dtype.itemsize]).view(-1)  # a vector is fastest to gather from
        index = converted("index", codes.view(torch.uint8).view(-1), torch.int32)
        into = scratch("tile", codes, codes.numel(), pairs.dtype) if transient else None
        fractions = torch.index_select(pairs, 0, index, out=into).view(dtype).view(-1, BLOCK)
    return fractions.mul_(scales.to(dtype))


def _packed(fractions: Tensor) -> Tensor:
    """The index of the nearest nf4 level of each float32, two to a byte.

    A binary search for each weight is slow. The leading bits decide all but a few of them, by a table.
    """
    flat = fractions.view(-1)
    leading = torch.from_numpy((flat.numpy().view(np.uint32) >> _LOW_BITS).view(np.int32))
    nearest = _by_leading_bits().index_select(0, leading)
    undecided = torch.from_numpy(np.flatnonzero(nearest.numpy() == _UNDECIDED))
    nearest[undecided] = _nearest(flat[undecided])
    pairs = nearest.view(torch.int16)
    return (pairs << 4 | pairs >> 8).to(torch.int8).view(len(fractions), -1)


def _nearest(fractions: Tensor) -> Tensor:
    levels = torch.tensor(_NF4)
    return torch.bucketize(fractions, (levels[1:] + levels[:-1]) / 2).to(torch.uint8)


@cache
def _by_leading_bits() -> Tensor:
    first = np.arange(2 ** (32 - _LOW_BITS), dtype=np.uint32) << _LOW_BITS
    low, high = (_nearest(torch.from_numpy(bits.view(np.float32))) for bits in (first, first + (2**_LOW_BITS - 1)))
    return low.masked_fill_(low != high, _UNDECIDED)
