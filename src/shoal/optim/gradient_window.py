"""The options of optimizers whose moments average gradients over a window of steps, and the runs that they suit."""

from __future__ import annotations

import math

from pydantic import Field

from shoal.optim._common import Decay, Epsilon, OptimOptions

VECTORS = ("exp_avg", "exp_avg_sq", "accum")

HORIZONS, LEAST_STEPS = 10, 10_000
"""AccumAdam suits runs of at least `HORIZONS` times its second moment's horizon and `LEAST_STEPS` steps. The paper's
runs have 14 times and 100,000; in Shoal's runs of 350 to 2,500 steps it was worse."""


class AccumOptions(OptimOptions):
    """Options of AccumAdam and AccumAdamW.

    Args:
        betas: decay rates of the first and second moment. With gossip, a first value of about 0.95 can help.
        eps: added to the square root of the second moment.
        window: steps over which gradients are averaged for the moments. Raise it with the number of workers; the paper
            uses 4 to 8 for 8 to 32 workers.
    """

    betas: tuple[Decay, Decay] = (0.9, 0.999)
    eps: Epsilon = 1e-8
    window: int = Field(4, ge=1)

    @property
    def vectors(self) -> int:
        return len(VECTORS)

    @property
    def horizon(self) -> float:
        """The steps that the second moment remembers."""
        return self.window / (1.0 - self.betas[1]) if self.betas[1] < 1.0 else math.inf

    @property
    def least_steps(self) -> float:
        """The length of a run from which it may beat Adam."""
        return max(LEAST_STEPS, HORIZONS * self.horizon)
