"""Stochastic gradient descent with optional momentum; weight decay is added to the gradient."""

from __future__ import annotations

from pydantic import Field, model_validator
from torch import optim

from shoal.optim._common import OptimOptions, strategy_of


class Options(OptimOptions):
    """Options of torch's SGD.

    Args:
        momentum: momentum factor; 0 keeps no state.
        dampening: each gradient enters the momentum with weight 1 - dampening.
        nesterov: use Nesterov momentum; requires momentum > 0 and dampening = 0.
    """

    momentum: float = Field(0.0, ge=0)
    dampening: float = Field(0.0, ge=0)
    nesterov: bool = False

    @model_validator(mode="after")
    def _nesterov_needs_momentum(self) -> Options:
        if self.nesterov and (self.momentum == 0 or self.dampening != 0):
            raise ValueError("nesterov needs momentum > 0 and dampening = 0")
        return self

    @property
    def vectors(self) -> int:
        return 1 if self.momentum else 0


strategy = strategy_of(optim.SGD)
