"""A worker's time breakdown, in the form that members send each other. Does not import torch."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

MOST = 8
"""Peers listed in a message: those with the longest waits, and those that were sent the most bytes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Spent:
    """One worker's step, averaged over `steps` steps.

    Args:
        waiting_s: peer → seconds spent waiting for it while not computing; the key "" stands for collectives.
        sent_bytes: by recipient.
    """

    steps: int
    step_s: float
    computing_s: float
    waiting_s: Mapping[str, float]
    sent_bytes: Mapping[str, float]

    def encode(self) -> list[Any]:
        """Encode as a JSON value of bounded size."""
        most = [dict(Counter(each).most_common(MOST)) for each in (self.waiting_s, self.sent_bytes)]
        short = [{peer: float(f"{value:.3g}") for peer, value in each.items()} for each in most]
        return [self.steps, float(f"{self.step_s:.4g}"), float(f"{self.computing_s:.4g}"), *short]

    @classmethod
    def decode(cls, encoded: object) -> Spent | None:
        """Decode the result of `encode`; None if it is malformed."""
        match encoded:
            case [int(steps), float() | int() as step_s, float() | int() as computing_s, dict(waits), dict(sent)]:
                values = [step_s, computing_s, *waits.values(), *sent.values()]
                if len(values) <= 2 + 2 * MOST and all(
                    isinstance(value, float | int) and math.isfinite(value) and value >= 0 for value in values
                ):
                    return cls(steps=steps, step_s=step_s, computing_s=computing_s, waiting_s=waits, sent_bytes=sent)
        return None
