"""AccumAdam with decoupled weight decay.

Parameters shrink by ``1 - lr * weight_decay`` before each `accum-adam` step. With ``window = 1`` this is AdamW.
"""

from shoal.optim._accum import AccumOptimizer
from shoal.optim._common import strategy_of
from shoal.optim.gradient_window import AccumOptions as Options

__all__ = ["AccumAdamW", "Options", "strategy"]


class AccumAdamW(AccumOptimizer):
    decoupled = True


strategy = strategy_of(AccumAdamW)
