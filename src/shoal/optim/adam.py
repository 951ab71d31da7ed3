"""Adam; weight decay is added to the gradient.

This is torch's implementation, with the fused kernel where the device has one.

Source: Kingma and Ba, Adam: A Method for Stochastic Optimization (ICLR 2015).
"""

from torch import optim

from shoal.optim._common import AdamOptions as Options
from shoal.optim._common import strategy_of

__all__ = ["Options", "strategy"]

strategy = strategy_of(optim.Adam)
