"""A script's optimizer and scheduler in a group: the rate of each step, and the steps that others take."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Generator, Sequence
from contextlib import closing, contextmanager, suppress
from copy import deepcopy
from typing import Any

import torch

from shoal.api.sharing.isolation import preserved
from shoal.api.sharing.notes import say

RATE_TOLERANCE = 0.1
"""Members' rates may differ by this fraction, as they do after steps that float16 has skipped."""


def unwrapped(optimizer: Any) -> Any:
    """The optimizer inside the wrappers of Accelerate and similar libraries."""
    while isinstance(inner := getattr(optimizer, "optimizer", None), torch.optim.Optimizer):
        optimizer = inner
    return optimizer


def rates_of(optimizer: torch.optim.Optimizer) -> list[float]:
    """The rate of each parameter group; 0.0 if the optimizer chooses it itself."""
    return [float(group.get("lr") or 0.0) for group in optimizer.param_groups]


class SteeredOptimizer:
    """Adjusts the steps of `optimizer` through its hooks.

    Attributes:
        rates: those that the script had set for the current step; None until the optimizer takes it.
        after_step: called once the optimizer has taken a step.
    """

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer = optimizer
        self.rates: list[float] | None = None
        self.after_step: Callable[[], None] = lambda: None
        self._factors: dict[str, float] = {}
        self._drops_gradients = False
        self._followed: Sequence[float] = ()
        self._has_followed = False
        self._unscaled: list[tuple[dict[str, Any], str, Any]] = []
        self._hooks = [optimizer.register_step_pre_hook(self._before), optimizer.register_step_post_hook(self._after)]

    def prepare(self, *, lr_factor: float = 1.0, decay_factor: float = 1.0, drops_gradients: bool = False) -> None:
        """Set how the next step is taken. One that `drops_gradients` changes nothing."""
        self.rates = None
        self._factors = {"lr": lr_factor, "weight_decay": decay_factor}
        self._drops_gradients = drops_gradients

    def adopt_rates(self, step: int, own: Sequence[float], leading: Sequence[float]) -> None:
        """Adopt the leader's learning rates from now on, if this script's `own` differed from them at `step`."""
        pairs = zip(own, leading, strict=False)
        different = next((pair for pair in pairs if not math.isclose(*pair, rel_tol=RATE_TOLERANCE)), None)
        self._followed = () if different is None else leading
        if different is not None and not self._has_followed:
            self._has_followed = True
            rates = f"is {different[0]:.3g} here and {different[1]:.3g} in the run"
            say(f"the learning rate of step {step + 1:,} {rates}, so this script follows the run's")

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()

    def _before(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        self.rates = rates_of(optimizer)
        if self._drops_gradients:
            optimizer.zero_grad(set_to_none=True)
        for group, rate in zip(optimizer.param_groups, self._followed, strict=False):
            if group.get("lr") is not None:
                group["lr"] = rate
        for group in optimizer.param_groups:
            for key, factor in self._factors.items():
                if factor != 1.0 and group.get(key) and (key == "lr" or self._decouples_decay(group)):
                    self._unscaled.append((group, key, group[key]))
                    group[key] = group[key] * factor

    def _after(self, *_: object) -> None:
        while self._unscaled:
            group, key, value = self._unscaled.pop()
            group[key] = value
        self.after_step()

    def _decouples_decay(self, group: dict[str, Any]) -> bool:
        name = type(self._optimizer).__name__
        return bool(group.get("decoupled_weight_decay")) or "AdamW" in name or "Muon" in name


@contextmanager
def rehearsal(optimizer: torch.optim.Optimizer, scheduler: Any) -> Generator[None]:
    """A context whose steps change no weight, and after which the schedule is where it was."""
    groups = [{key: deepcopy(each[key]) for key in each if key != "params"} for each in optimizer.param_groups]
    try:
        with preserved(scheduler), closing(SteeredOptimizer(optimizer)) as steered:
            steered.prepare(lr_factor=0.0, drops_gradients=True)
            yield
    finally:
        for group, settings in zip(optimizer.param_groups, groups, strict=False):
            group.update(settings)


class Schedule:
    """Advances a plain loop's `scheduler` in idle steps, as the loop does in the others.

    Attributes:
        is_known: a step has shown whether the loop advances it. Until then, it is taken to do so once in each.
    """

    def __init__(self, scheduler: Any, optimizer: torch.optim.Optimizer) -> None:
        self.scheduler = getattr(scheduler, "scheduler", scheduler)  # Accelerate wraps it
        self.is_known = scheduler is None
        self._optimizer = optimizer
        self._per_step = 0 if scheduler is None else 1
        self._count = 0
        self._rates: list[float] = []

    def begin(self) -> None:
        """Called before a step that the script computes."""
        self._count = getattr(self.scheduler, "last_epoch", 0)
        self._rates = [] if hasattr(self.scheduler, "last_epoch") else rates_of(self._optimizer)

    def end(self) -> None:
        """Called after that step, if the optimizer has taken it."""
        if hasattr(self.scheduler, "last_epoch"):
            advances = int(self.scheduler.last_epoch - self._count)
        else:
            advances = int(self._rates != rates_of(self._optimizer))
        self._per_step = min(self._per_step, advances) if self.is_known else advances
        self.is_known = True

    def pass_step(self) -> None:
        for _ in range(self._per_step):
            # It warns that the optimizer has not stepped. One that needs arguments is left to the script.
            with warnings.catch_warnings(action="ignore"), suppress(TypeError):
                self.scheduler.step()
