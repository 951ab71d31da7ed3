"""AccumAdam with decoupled weight decay.

Parameters shrink by ``1 - lr * weight_decay`` before each `accum-adam` step. With ``window = 1`` this is AdamW.
"""

from shoal.optim._common import strategy_of
from shoal.optim.gradient_window import AccumOptions as Options
from shoal.systems.promise_to_practice.accum_optimizer import AccumOptimizer

__all__ = ["AccumAdamW", "Options", "strategy"]


class AccumAdamW(AccumOptimizer):
    decoupled = True


kind = "optim"
strategy = strategy_of(AccumAdamW)
