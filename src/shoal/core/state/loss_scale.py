"""Dynamic loss scaling for float16, with the constants of `torch.amp.GradScaler`.

Small gradients underflow in float16, so the loss is multiplied by a power of two before the backward pass. Each bucket
divides its gradient again before anything else reads it. Synchronisation algorithms and codecs therefore only see true
gradients, and only the stages of one pipeline, which pass scaled gradients to each other, depend on having one scale.

Source: Micikevicius et al., "Mixed Precision Training", ICLR 2018.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

INITIAL = 2.0**16
MINIMUM = 1.0
"""A gradient that is not finite at this scale has not overflowed because of it."""
GROWTH_STEPS = 2000
"""The scale doubles after this many steps without an overflow."""


@dataclass(frozen=True, slots=True)
class LossScale:
    """The loss is multiplied by `value`, which has been in use `since` this step."""

    value: float
    since: int = 0

    def after(self, t: int, *, overflowed: bool) -> LossScale:
        """The scale that follows step `t`."""
        if overflowed:
            return LossScale(max(MINIMUM, self.value / 2), max(t, self.since) + 1)
        return LossScale(self.value * 2, t + 1) if t + 1 - self.since >= GROWTH_STEPS else self


def newest(scales: Iterable[LossScale]) -> LossScale:
    """The one that changed last; of several, the smallest; of none, the initial scale."""
    return max(scales, key=lambda scale: (scale.since, -scale.value), default=LossScale(INITIAL))
