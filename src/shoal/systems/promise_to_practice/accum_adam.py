"""Adam whose moments average gradients over a window of steps, for small per-worker batches.

Each step uses the fresh gradient g, but the stored moments see only the mean gradient of each window of s steps, as if
the batch were s times larger. With the accumulator a, step t and k = ceil(t/s):

    a += g/s
    m~ = b1*m + (1-b1)*g;   v~ = b2*v + (1-b2)*g²              for this step only
    x -= lr * (m~/(1-b1^k)) / (sqrt(v~/(1-b2^k)) + eps)
    every s-th step:  m = b1*m + (1-b1)*a;   v = b2*v + (1-b2)*a²;   a = 0

Weight decay is added to the gradient; with ``window = 1`` this is Adam. It keeps three vectors per parameter, in at
least float32, and cannot resume with another window. Prefer `adamw` unless the run is long: with gossip, AdamW reaches
a lower loss in short runs (docs/promise-to-practice.md).

Source: Wang et al., From Promise to Practice: Realizing High-performance Decentralized Training (ICLR 2025), appendix
C, with beta2 in the update of v.
"""

from shoal.optim._common import strategy_of
from shoal.optim.gradient_window import AccumOptions as Options
from shoal.systems.promise_to_practice.accum_optimizer import AccumOptimizer

__all__ = ["AccumAdam", "Options", "strategy"]


class AccumAdam(AccumOptimizer):
    decoupled = False


kind = "optim"
strategy = strategy_of(AccumAdam)
