"""Notices each step of an optimizer exactly once, however it is wrapped and however many models it trains.

torch's step hooks alone are not enough. They never run for a class that skips ``Optimizer.__init__`` (Lookahead), and
they run twice for a subclass that calls ``super().step()``. So every layer of the optimizer is watched, and only the
outermost call counts.
"""

from __future__ import annotations

from collections.abc import Callable
from types import MethodType
from typing import Any, Protocol
from weakref import WeakValueDictionary

import torch
from torch import Tensor
from torch.optim import Optimizer

from shoal.devices.torch_private import (
    HANDLES_LOSS_SCALING,
    checkpoint_initialises_optimizer,
    runs_step_hooks,
    tensor_version,
)
from shoal.errors import UserError
from shoal.wrapper.optimizers import layers_of, parameters_of

Arguments = tuple[tuple[Any, ...], dict[str, Any]]


class Listener(Protocol):
    def before_step(self) -> None: ...
    def after_step(self) -> None: ...


class Steps:
    """Calls its listeners around every step of `optimizer`, and handles closures and loss scaling for all of them."""

    def __init__(self, optimizer: Optimizer) -> None:
        self.on_overflow: list[Callable[[], None]] = []
        """Called when a step's update is skipped because `GradScaler` found a non-finite gradient."""
        self.fused = bool(getattr(optimizer, HANDLES_LOSS_SCALING, False))
        """Whether the optimizer itself unscales gradients."""
        self._optimizer = optimizer
        self._listeners: list[Listener] = []
        self._depth = 0  # nested calls of step() in progress
        self._hidden: list[tuple[Tensor, Tensor | None]] = []
        self._overflowed = False
        self._version = 0  # of the parameters, just before the optimizer's update
        self._undo: list[Callable[[], object]] = []
        for layer in layers_of(optimizer):
            self._watch(layer)
        setattr(optimizer, HANDLES_LOSS_SCALING, True)  # GradScaler then always calls step()

    @staticmethod
    def of(optimizer: Optimizer) -> Steps:
        """The instance that all wrappers of `optimizer` share."""
        found = _watched.get(id(optimizer))
        if found is None:
            found = _watched[id(optimizer)] = Steps(optimizer)
        return found

    def add(self, listener: Listener) -> None:
        self._listeners.append(listener)

    def remove(self, listener: Listener) -> None:
        """Remove `listener`. After the last one, the optimizer is a plain one again."""
        if listener not in self._listeners:
            return
        self._listeners.remove(listener)
        if not self._listeners:
            for undo in self._undo:
                undo()
            setattr(self._optimizer, HANDLES_LOSS_SCALING, self.fused)
            del _watched[id(self._optimizer)]

    def outside(self) -> None:
        """No step is in progress. torch runs no hook for a step that raises, so the next backward pass calls this."""
        self._depth = 0

    def hide_gradients(self, parameters: list[Any]) -> None:
        """Hide these parameters' gradients until the end of the step, so that the optimizer leaves them alone."""
        for p in parameters:
            if p.grad is not None:
                self._hidden.append((p, p.grad))
                p.grad = None

    def _watch(self, layer: Any) -> None:
        if runs_step_hooks(layer):
            self._undo.append(layer.register_step_pre_hook(self._enter).remove)
            self._undo.append(layer.register_step_post_hook(self._exit).remove)
            return
        original, own = layer.step, vars(layer).get("step")

        def step(_: Optimizer, *args: Any, **kwargs: Any) -> Any:
            if not self._listeners:
                return original(*args, **kwargs)
            args, kwargs = self._enter(layer, args, kwargs)
            result = None if self._overflowed else original(*args, **kwargs)
            self._exit(layer, args, kwargs)
            return result

        def undo() -> None:
            if vars(layer).get("step") is method:  # otherwise a scheduler has wrapped it
                del layer.step
                if own is not None:
                    layer.step = own

        vars(step).update(getattr(own, "__dict__", {}))  # a scheduler's mark
        layer.step = method = MethodType(step, layer)  # schedulers expect a bound method
        self._undo.append(undo)

    def _enter(self, layer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Arguments:
        """A closure is evaluated first, at the parameters before averaging, and the optimizer gets its loss."""
        if checkpoint_initialises_optimizer():  # that is no training step, and one process may take it alone
            return args, kwargs
        if not self._depth:
            has_closure = any(map(callable, (*args, kwargs.get("closure"))))
            if kwargs.get("closure") is not None:
                kwargs = {**kwargs, "closure": self._evaluated(kwargs["closure"])}
            args = tuple(self._evaluated(each) if callable(each) else each for each in args)
            for listener in self._listeners:
                listener.before_step()
            self._apply_scaler()
            self._version = self._writes() if has_closure else 0
        self._depth += 1
        return args, kwargs

    def _exit(self, layer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if checkpoint_initialises_optimizer():
            return
        self._depth = max(0, self._depth - 1)
        if self._depth:
            return
        for p, gradient in self._hidden:
            p.grad = gradient
        self._hidden, self._overflowed = [], False
        for listener in self._listeners:
            listener.after_step()

    def _apply_scaler(self) -> None:
        """Do what `GradScaler` delegates to optimizers that support scaling: unscale, and skip non-finite gradients.

        The step's exchange is applied either way, so that no process falls a step behind.
        """
        optimizer: Any = self._optimizer
        found: Tensor | None = getattr(optimizer, "found_inf", None)
        if found is None or self.fused:
            return
        scale: Tensor | None = getattr(optimizer, "grad_scale", None)
        optimizer.found_inf = optimizer.grad_scale = None  # done here
        if float(found):
            self._overflowed = True
            self.hide_gradients(parameters_of(optimizer))
            for callback in self.on_overflow:
                callback()
        elif scale is not None:
            factor = scale.double().reciprocal().float()
            for p in parameters_of(optimizer):
                if p.grad is not None:
                    p.grad.mul_(factor.to(p.grad.device))

    def _writes(self) -> int:
        """Counts in-place writes of parameters that autograd knows of."""
        return sum(map(tensor_version, parameters_of(self._optimizer)))

    def _evaluated(self, closure: Callable[[], Any]) -> Callable[[], Any]:
        """Call `closure` now, and return a single-use closure that gives its loss."""
        with torch.enable_grad():
            losses = [closure()]

        def once() -> Any:
            hint = "use an optimizer that evaluates it once per step, before it changes anything"
            if not losses:
                raise UserError("the optimizer evaluates its closure twice, each time at other parameters", hint=hint)
            if self._writes() != self._version:
                raise UserError("the optimizer evaluates its closure at parameters that it has changed", hint=hint)
            return losses.pop()

        return once


_watched: WeakValueDictionary[int, Steps] = WeakValueDictionary()
