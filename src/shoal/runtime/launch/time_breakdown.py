"""What a worker spends its time on, in a form that is told to others. Loads no torch."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

MOST = 8
"""Others of whom is told: those who were waited for most, and to whom most was sent."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Spent:
    """A step of one worker, a mean over `steps` of them.

    Args:
        waiting_s: whom it waited for → seconds in which it did not compute meanwhile; "" for a sum of all.
        sent_bytes: by who got them.
    """

    steps: int
    step_s: float
    computing_s: float
    waiting_s: Mapping[str, float]
    sent_bytes: Mapping[str, float]

    def told(self) -> list[Any]:
        """Ready for JSON, and of bounded size."""
        most = [dict(Counter(each).most_common(MOST)) for each in (self.waiting_s, self.sent_bytes)]
        short = [{peer: float(f"{value:.3g}") for peer, value in each.items()} for each in most]
        return [self.steps, float(f"{self.step_s:.4g}"), float(f"{self.computing_s:.4g}"), *short]

    @classmethod
    def heard(cls, said: object) -> Spent | None:
        """What somebody has `told`; None if it makes no sense."""
        match said:
            case [int(steps), float() | int() as step_s, float() | int() as computing_s, dict(waits), dict(sent)]:
                values = [step_s, computing_s, *waits.values(), *sent.values()]
                if len(values) <= 2 + 2 * MOST and all(
                    isinstance(value, float | int) and math.isfinite(value) and value >= 0 for value in values
                ):
                    return cls(steps=steps, step_s=step_s, computing_s=computing_s, waiting_s=waits, sent_bytes=sent)
        return None
