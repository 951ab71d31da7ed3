"""Byzantine-robust weighted means of vectors.

Sources: Karimireddy, He and Jaggi, "Learning from History for Byzantine Robust Optimization", ICML 2021 (centred
clipping); Yin, Chen, Ramchandran and Bartlett, "Byzantine-Robust Distributed Learning: Towards Optimal Statistical
Rates", ICML 2018 (the trimmed mean).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import median

import torch
from torch import Tensor


def length(x: Tensor) -> float:
    """The L2 norm, in at least float32; non-finite if an element is, or if the squares overflow."""
    return float(torch.linalg.vector_norm(x, dtype=torch.promote_types(x.dtype, torch.float32)))


def centred_clipping(
    xs: Sequence[Tensor], weights: Sequence[float], centre: Tensor, radius: float | None = None
) -> Tensor:
    """``c + sum_j w_j (x_j - c) min(1, radius / |x_j - c|)``, with the weights normalised.

    Args:
        centre: a trusted nearby point, such as the previous mean or the worker's own parameters.
        radius: the clipping distance; by default the median distance.
    """
    away = [x.to(centre.dtype) - centre for x in xs]
    distances = [length(d) for d in away]
    radius = median(distances) if radius is None else radius
    found, total = centre.clone(), sum(weights)
    for d, distance, weight in zip(away, distances, weights, strict=True):
        found.add_(d, alpha=weight / total * min(1.0, radius / distance if distance else 1.0))
    return found


def trimmed_mean(xs: Sequence[Tensor], weights: Sequence[float], share: float) -> Tensor:
    """The elementwise mean without the ``b = ceil(share n)`` largest and b smallest values; the middle one or two
    always remain."""
    values, order = torch.stack(tuple(xs)).sort(dim=0, stable=True)
    b = min(math.ceil(share * len(xs) - 1e-9), (len(xs) - 1) // 2)
    kept = slice(b, len(xs) - b)
    weight = torch.tensor(weights, dtype=values.dtype, device=values.device)[order[kept]]
    return (values[kept] * weight).sum(0) / weight.sum(0)
