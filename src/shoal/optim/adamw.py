"""Adam with decoupled weight decay.

This is torch's implementation, with the fused kernel where the device has one.

Source: Loshchilov and Hutter, Decoupled Weight Decay Regularization (ICLR 2019).
"""

from torch import optim

from shoal.optim._common import AdamOptions as Options
from shoal.optim._common import strategy_of

__all__ = ["Options", "strategy"]

strategy = strategy_of(optim.AdamW)
