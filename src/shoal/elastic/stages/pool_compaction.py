"""Shrinks the adapter state that the members of a pool send each other to under a quarter.

There are two steps. Rounding zeroes the low bits of float32 values, and lossless compression removes those bits in
transit. The writer of a checkpoint rounds its shard before it stores it, so every member has the same ordinary file.
The state that is being trained is never rounded.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping

import torch
from torch import Tensor

from shoal.cluster import Cluster
from shoal.core.plan import Plan
from shoal.models.weight_files import Stored

WEIGHT_BITS = 7
"""The mantissa bits that an adapter's weights keep: those of bfloat16."""
MOMENT_BITS = {"optimizer.exp_avg": 1, "optimizer.exp_avg_sq": 2}
"""The mantissa bits that Adam's moments keep. The first is a noisy mean of about ten gradients, and only the second's
root is used."""
ROUNDED_SHARE = 0.22
"""The approximate share of the state's bytes that remains after rounding and compression."""
SLOW_COPY_S = 5.0
STATE_BYTES = 12
"""The bytes of exact state per parameter, with both moments."""
_FACTOR = re.compile(r"\.lora_(embedding_)?[AB]\.")
"""Matches the names of LoRA factors. Other trained parameters may have pretrained values, whose small changes rounding
would remove."""


def exact_copy_s(plan: Plan, cluster: Cluster) -> float:
    """The time that the exact state of the adapter takes on the slowest link between members."""
    numel = sum(piece.numel for spec in plan.blocks for piece in spec.slices if _FACTOR.search(piece.name))
    rates = [cluster.link(a, b).bandwidth_bytes_per_s for a in cluster.peers for b in cluster.peers if a != b]
    return STATE_BYTES * numel / min(rates, default=math.inf)


def is_slow_to_copy(plan: Plan, cluster: Cluster) -> bool:
    return exact_copy_s(plan, cluster) >= SLOW_COPY_S


def rounded[V](shard: Mapping[str, V], *, weights: bool) -> dict[str, V | Tensor]:
    """`shard` with the moments of its LoRA factors rounded, and optionally their `weights`. Rounding it again changes
    nothing."""
    bits = (MOMENT_BITS | {"model": WEIGHT_BITS}) if weights else MOMENT_BITS
    result: dict[str, V | Tensor] = dict(shard)
    for key, value in shard.items():
        field = key.partition("/")[0]
        is_float32 = isinstance(value, Tensor | Stored) and value.dtype == torch.float32
        if is_float32 and field in bits and _FACTOR.search(key):
            assert isinstance(value, Tensor | Stored)
            result[key] = _with_mantissa(value.read() if isinstance(value, Stored) else value.cpu(), bits[field])
    return result


def _with_mantissa(x: Tensor, bits: int) -> Tensor:
    """The nearest values that have this many mantissa bits, where those are finite."""
    unit = 1 << (23 - bits)
    nearest = ((x.contiguous().view(torch.int32) + unit // 2) & -unit).view(torch.float32)
    return nearest.where(x.isfinite() & nearest.isfinite(), x)
