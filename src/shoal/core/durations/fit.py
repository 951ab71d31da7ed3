"""Fit a `Curve` to measured points with scikit-learn's Gaussian processes."""

from __future__ import annotations

import math
import warnings
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from typing import Any

import numpy as np

from shoal.core.durations.curve import Curve, Side, expected_s
from shoal.core.durations.sizes import Sizes
from shoal.errors import UserError
from shoal.utils.installation import install_command

LEAST = 8
"""The fewest points that are fitted."""


def check_installed() -> None:
    """Raise a `UserError` if scikit-learn is missing."""
    if find_spec("sklearn") is None:
        hint = install_command("profile")
        raise UserError("scikit-learn, which learns how long operators take, is not installed", hint=hint)


@dataclass(frozen=True, slots=True, kw_only=True)
class Point:
    """A timed call. `backward_s` is None for an operator without a gradient."""

    sizes: Sizes
    forward_s: float
    backward_s: float | None = None


def fit(
    operator: str, points: Sequence[Point], *, kind: str, dtype: str, flops_per_s: float, bytes_per_s: float
) -> Curve | None:
    """The curve through `points`; None if they are too few.

    Raises:
        UserError: as `check_installed`.
    """
    check_installed()
    back = [point for point in points if point.backward_s is not None]
    points = back if len(back) >= LEAST else points
    points = [p for p in points if min(p.forward_s, math.inf if p.backward_s is None else p.backward_s) > 0.0]
    if len(points) < LEAST:
        return None
    start_s = min(point.forward_s for point in points)
    logs = np.array([point.sizes.logs for point in points])
    expected = np.array([start_s + expected_s(operator, p.sizes, flops_per_s, bytes_per_s) for p in points])
    return Curve(
        operator=operator,
        kind=kind,
        dtype=dtype,
        flops_per_s=flops_per_s,
        bytes_per_s=bytes_per_s,
        start_s=start_s,
        sizes=tuple((a, b, c) for a, b, c in logs.tolist()),
        forward=_side(logs, expected, [point.forward_s for point in points]),
        backward=_side(logs, expected, [p.backward_s or 0.0 for p in points]) if points[0].backward_s else None,
    )


def _side(logs: np.ndarray, expected: np.ndarray, seconds: Sequence[float]) -> Side:
    from sklearn.exceptions import ConvergenceWarning
    from sklearn.gaussian_process import GaussianProcessRegressor
    from sklearn.gaussian_process.kernels import ConstantKernel, Matern, WhiteKernel
    from threadpoolctl import threadpool_limits

    off = np.log(np.array(seconds) / expected)
    level = float(off.mean())
    lengths: Any = np.full(3, 2.0)
    kernel: Any = ConstantKernel(1.0, (1e-3, 1e2)) * Matern(lengths, (0.3, 30.0), nu=1.5)
    kernel += WhiteKernel(1e-3, (1e-5, 1.0))
    model: Any = GaussianProcessRegressor(kernel, random_state=0)
    with warnings.catch_warnings(), threadpool_limits(1):  # matrices are small
        warnings.simplefilter("ignore", ConvergenceWarning)  # an irrelevant size has no finite length scale
        model.fit(logs, off - level)
    signal, noise = model.kernel_.k1, model.kernel_.k2
    inverse = np.linalg.inv(signal(logs) + (noise.noise_level + model.alpha) * np.eye(len(logs)))
    weights = inverse @ (off - level)
    # Leave-one-out residuals (Rasmussen and Williams 2006, 5.12).
    unseen = np.abs(np.expm1(-weights / np.diag(inverse)))
    return Side(
        seconds=tuple(seconds),
        level=level,
        weights=tuple((signal.k1.constant_value * weights).tolist()),
        lengths=tuple(np.broadcast_to(signal.k2.length_scale, 3).tolist()),
        error=float(np.median(unseen)),
        error_95=float(np.quantile(unseen, 0.95)),
    )
