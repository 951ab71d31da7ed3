"""One operator's fitted model as plain numbers, so that planning needs no scikit-learn and is reproducible."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import cached_property

from pydantic import BaseModel, ConfigDict, Field

from shoal.cluster import roofline_s
from shoal.core.durations.sizes import Sizes

SLACK = 1.1
"""The factor by which a size may lie outside the measured range."""
ROOT = math.sqrt(3.0)


class _Table(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, allow_inf_nan=False)


class Side(_Table):
    """The model of an operator's forward or backward pass.

    Args:
        seconds: the measured time at each of the curve's sizes.
        level, weights, lengths: the mean, weights and length scales of a Gaussian process of log(measured ÷ expected
            seconds).
        error, error_95: the median and 95th percentile of its relative leave-one-out error.
    """

    seconds: tuple[float, ...]
    level: float
    weights: tuple[float, ...]
    lengths: tuple[float, ...]
    error: float = Field(ge=0)
    error_95: float = Field(ge=0)

    def factor(self, at: Sizes, known: Sequence[Sequence[float]]) -> float:
        """Measured over expected seconds at these sizes."""
        logs, total = at.logs, self.level
        for weight, point in zip(self.weights, known, strict=True):
            far = ROOT * math.dist(
                [a / each for a, each in zip(logs, self.lengths, strict=True)],
                [a / each for a, each in zip(point, self.lengths, strict=True)],
            )
            total += weight * (1.0 + far) * math.exp(-far)
        return math.exp(total)


class Call(_Table):
    """The measured time of a call that a job makes. `sizes` are its `Sizes`."""

    sizes: tuple[float, float, float]
    forward_s: float = Field(ge=0)
    backward_s: float = Field(ge=0)


class Curve(_Table):
    """An operator on one kind of device, in one dtype.

    Args:
        flops_per_s, bytes_per_s: the device's speed in large matrix products and large copies.
        start_s: the duration of the shortest call.
        sizes: logarithms of the measured sizes.
        backward: None for an operator without a gradient.
        calls: take precedence over the regressor.
        host: the machine's name as in `shoal probe`, if recorded.
    """

    operator: str
    kind: str
    dtype: str
    flops_per_s: float = Field(gt=0)
    bytes_per_s: float = Field(gt=0)
    start_s: float = Field(gt=0)
    sizes: tuple[tuple[float, float, float], ...] = Field(min_length=1)
    forward: Side
    backward: Side | None = None
    calls: tuple[Call, ...] = ()
    host: str | None = None

    @property
    def key(self) -> tuple[str, str, str]:
        return self.operator, self.kind, self.dtype

    @cached_property
    def _measured(self) -> list[tuple[float, float]]:
        """The least and the most of each of `Sizes.amounts`."""
        known = [Sizes(*map(math.exp, each)).amounts for each in self.sizes]
        return [(min(column) / SLACK, max(column) * SLACK) for column in zip(*known, strict=True)]

    def covers(self, at: Sizes) -> bool:
        """Whether `at` is within the measured range."""
        return all(low <= amount <= high for amount, (low, high) in zip(at.amounts, self._measured, strict=True))

    @cached_property
    def least(self) -> tuple[float, float]:
        """(forward, backward) seconds of the shortest calls."""
        return min(self.forward.seconds), 0.0 if self.backward is None else min(self.backward.seconds)

    def seconds(self, at: Sizes) -> tuple[float, float] | None:
        """(forward, backward) seconds on the measured device; None outside the measured range."""
        for call in self.calls:
            if all(map(math.isclose, call.sizes, at, strict=False)):
                return call.forward_s, call.backward_s
        if not self.covers(at):
            return None
        expected = self.start_s + expected_s(self.operator, at, self.flops_per_s, self.bytes_per_s)
        forward = expected * self.forward.factor(at, self.sizes)
        return forward, 0.0 if self.backward is None else expected * self.backward.factor(at, self.sizes)


def expected_s(operator: str, at: Sizes, flops_per_s: float, bytes_per_s: float) -> float:
    """A rough roofline estimate; the regressor learns the deviation from it."""
    elements, products = at.rows * at.width, at.rows * at.width * at.depth
    if operator == "embedding":  # its gradient is as large as the table
        elements, products = elements + at.width * at.depth, 0.0
    return roofline_s(2.0 * products, 8.0 * elements, flops_per_s, bytes_per_s)
