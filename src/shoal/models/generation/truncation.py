"""The tokens that survive ``top_k``, ``top_p`` and ``min_p``, found without sorting the vocabulary.

They are those of `transformers`. Where ``top_p`` divides equal scores, which its sort leaves in any order, the higher
ids stay. The device shortlists the likeliest tokens of all answers together. If a distribution is too flat for that,
the CPU finds its survivors by quickselect.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

SHORTLIST = 1024
TIES = 64
"""A shortlist exceeds ``top_k`` by this many, since 16-bit logits are often equal."""
LEAST_EXPONENT = -80.0
"""Below it, probabilities in float32 are subnormal, which is slow."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Truncation:
    """The settings of one answer, in the order in which they apply. A `top_k` of 0 keeps all tokens."""

    temperature: float
    top_k: int = 0
    top_p: float = 1.0
    min_p: float = 0.0

    @property
    def needs_ranks(self) -> bool:
        return self.top_k > 0 or self.top_p < 1


def survivors(logits: Tensor, truncations: Sequence[Truncation]) -> list[tuple[Tensor, Tensor]]:
    """For each row of `logits`: its surviving tokens in ascending order, and their relative probabilities, on the CPU.

    Raises:
        FloatingPointError: a row has no finite maximum.
    """
    vocabulary = logits.shape[1]
    length = max(each.top_k + TIES if each.top_k > 0 else SHORTLIST for each in truncations)
    values, tokens = logits.topk(min(length, SHORTLIST, vocabulary))
    totals = logits.new_zeros((len(logits), 1))
    if any(each.top_k <= 0 for each in truncations):
        scores = tempered(logits, values[:, :1], [each.temperature for each in truncations])
        totals = scores.clamp_(min=LEAST_EXPONENT).exp_().sum(1, keepdim=True)
    packed = torch.cat([totals, values, tokens.to(values.dtype)], 1).cpu().double()  # one transfer
    results = []
    for row, truncation in enumerate(truncations):
        values, tokens = packed[row, 1:].chunk(2)
        if not math.isfinite(values[0]):
            raise FloatingPointError("its logits are not finite")
        found = _of_shortlist(values, tokens.long(), float(packed[row, 0]), truncation)
        results.append(_of_all(logits[row].cpu().double(), truncation) if found is None else found)
    return results


def tempered(logits: Tensor, largest: Tensor, temperatures: Sequence[float]) -> Tensor:
    """Each row less its `largest` value, divided by its temperature. No temperature is so low that this overflows."""
    least = torch.finfo(logits.dtype).tiny
    divisors = logits.new_tensor([[max(temperature, least)] for temperature in temperatures])
    return (logits - largest).div_(divisors)


def _of_shortlist(values: Tensor, tokens: Tensor, total: float, truncation: Truncation) -> tuple[Tensor, Tensor] | None:
    """None if a token that is not among these, the likeliest in descending order, might survive.

    Args:
        total: the relative probabilities of the whole vocabulary; not needed for ``top_k``.
    """
    weights = ((values - values[0]) / truncation.temperature).exp()
    is_listed = values > values[-1]  # tokens as likely as the last may be missing
    if truncation.top_k > 0:
        if truncation.top_k >= len(values) or (weights[-1] > 0 and not is_listed[truncation.top_k - 1]):
            return None
        is_listed &= values >= values[truncation.top_k - 1]
        total = float(weights[is_listed].sum())
    removable = (1 - truncation.top_p) * total
    if truncation.top_k <= 0:
        removable -= total - float(weights[is_listed].sum())
        if not is_listed[0] or (removable < 0 and weights[-1] >= truncation.min_p):
            return None
    tokens, order = tokens[is_listed].sort()
    return _kept(tokens, weights[is_listed][order], removable, truncation.min_p)


def _of_all(logits: Tensor, truncation: Truncation) -> tuple[Tensor, Tensor]:
    tokens = torch.arange(len(logits))
    if 0 < truncation.top_k < len(logits):
        tokens = tokens[logits >= logits.kthvalue(len(logits) - truncation.top_k + 1).values]
        logits = logits[tokens]
    weights = ((logits - logits.max()) / truncation.temperature).exp()
    return _kept(tokens, weights, (1 - truncation.top_p) * float(weights.sum()), truncation.min_p)


def _kept(tokens: Tensor, weights: Tensor, removable: float, min_p: float) -> tuple[Tensor, Tensor]:
    """Of ascending `tokens`, whose largest weight is 1, those that remain without the lightest."""
    is_kept = (weights > 0) & (weights >= min_p)
    if removable > 0:
        count, boundary = _lightest(weights, removable)
        is_lighter = weights < boundary
        is_kept &= ~is_lighter
        is_kept[(weights == boundary).nonzero()[: count - int(is_lighter.sum())]] = False
    places = is_kept.nonzero()[:, 0] if is_kept.any() else (weights == 1).nonzero()[-1]
    return tokens[places], weights[places]


def _lightest(weights: Tensor, total: float) -> tuple[int, float]:
    """How many of the smallest `weights` add up to at most `total`, and the weight at which that sum is exceeded."""
    undecided = weights.numpy().copy()
    count = 0
    while half := len(undecided) // 2:
        undecided.partition(half)
        if (lower := undecided[:half].sum()) > total:
            undecided = undecided[:half]
            continue
        undecided = undecided[half:]
        total -= lower
        count += half
    return count + int(undecided[0] <= total), float(undecided[0])
