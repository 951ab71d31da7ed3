"""Built-in models (a small GPT), losses, text generation, and building any ``nn.Module`` from a factory name. It knows
nothing of workers or plans.

A loss is ``loss(model, batch) -> (total, weight)``: the *sum* over valid targets and their number, so that unequal
micro-batches and masked tokens are weighted correctly. `total` is a scalar tensor with a gradient, `weight` a number or
a scalar tensor. The reported loss is `total / weight` over all micro-batches of all workers. A micro-batch without a
valid target gives (0, 0), never NaN.
"""

from shoal.models.build import build, load_loss
from shoal.models.trained import load_into

__all__ = ["build", "load_into", "load_loss"]
