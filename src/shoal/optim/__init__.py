"""Local optimizers and learning-rate schedules. Outer optimizers belong to their algorithms in `shoal.mixing`.

Each optimizer is one module, listed by ``shoal list optim``. ``strategy(params, *, lr, weight_decay, options)`` returns
a `torch.optim.Optimizer` over flat vectors, so it must be elementwise or, like `muon`, be given the matrix layout.
``torch.optim:NAME`` works too. The caller writes each step's learning rate into ``param_groups``. Schedules are pure
functions of the step, so they have no state to checkpoint.
"""

from shoal.optim._build import build
from shoal.optim.schedules import LearningRate, learning_rate

__all__ = ["LearningRate", "build", "learning_rate"]
