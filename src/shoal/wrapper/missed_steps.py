"""Stops a loop that trains the parameters without stepping the optimizer that the wrapper was given.

Backward passes alone prove nothing, since gradients may accumulate for any number of them. There are two signs:

* Another torch optimizer steps the parameters. torch's global step hook shows this in that very step.
* They change without any optimizer, as in a hand-written update. One change, followed by a fresh gradient, is also how
  sharpness-aware minimisation begins a step. So this is certain only at the second change, in the third backward pass.

A few such updates between two steps are correct, as in the inner loop of meta-learning, so the first only warns.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any
from weakref import ref

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook

from shoal.devices.torch_private import tensor_version
from shoal.errors import UserError
from shoal.wrapper.digests import digest
from shoal.wrapper.optimizers import layers_of, parameters_of

MOST_UPDATES = 100
"""Without a step. Up to then, the replicas are no further apart than local SGD lets them be."""


@dataclass(slots=True)
class _History:
    """A parameter's values at fresh gradients, and its last gradient with that tensor's version."""

    digests: set[int] = field(default_factory=set)
    gradient: Callable[[], Tensor | None] = lambda: None
    version: int = 0

    def add(self, p: Tensor) -> None:
        assert p.grad is not None
        accumulated = self.gradient() is p.grad and tensor_version(p.grad) == self.version + 1
        if not accumulated:  # a forward pass may write parameters, as an embedding with max_norm does
            self.digests.add(digest(p))
        self.gradient, self.version = ref(p.grad), tensor_version(p.grad)


class MissedSteps:
    """Watches `optimizer` until `close`.

    Args:
        trains: whether the wrapper synchronises this parameter in the steps of `optimizer`.
    """

    def __init__(self, optimizer: Optimizer, trains: Callable[[Tensor], bool]) -> None:
        self._optimizer, self._trains = optimizer, trains
        self._histories: dict[int, _History] | None = {}  # None after the first step
        self._step_due = self._warned = False
        self._updates = 0  # by other optimizers, since the last step
        self.close = register_optimizer_step_post_hook(self._after_any_step).remove

    def step(self) -> None:
        """A step of the optimizer begins."""
        self._histories, self._step_due = None, False
        self._updates = 0

    def gradient(self, p: Tensor) -> None:
        """Autograd has added to the gradient of `p`."""
        self._step_due = True
        if self._histories is not None and p.grad is not None:
            history = self._histories.setdefault(id(p), _History())
            history.add(p)
            if len(history.digests) > 2:
                self._object("the parameters are being trained", updates=len(history.digests) - 1)

    def _after_any_step(self, other: Optimizer, args: Any, kwargs: Any) -> None:
        if not self._step_due:
            return
        has_updated = any(self._trains(p) and p.grad is not None for p in parameters_of(other))
        if has_updated and self._optimizer not in layers_of(other):  # a wrapper of it may accumulate gradients
            self._histories = None
            self._step_due = False
            self._updates += 1
            evidence = f"another optimizer ({type(other).__name__}) has updated the parameters"
            self._object(evidence, updates=self._updates)

    def _object(self, evidence: str, *, updates: int) -> None:
        missed = f"{type(self._optimizer).__name__}.step() has not been called"
        problem = f"{evidence}, but {missed}, and the processes average them only in that step"
        hint = "give the wrapper the optimizer that the loop steps"
        if updates > MOST_UPDATES:
            raise UserError(problem, hint=hint)
        if not self._warned:
            self._warned = True
            warnings.warn(f"{problem}: {hint}", stacklevel=1)
