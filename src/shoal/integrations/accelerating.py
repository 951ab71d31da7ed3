"""Adapts an ``Accelerator`` to wrapped models, for `shoal.integrations.hugging_face.prepare`.

Accelerate has no callbacks, so methods of the one accelerator are replaced. ``wait_for_everyone`` is the only call that
a script makes on all processes before it saves a model, so that is where the mean is computed.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch

from shoal.integrations import wrapping
from shoal.wrapper import DecentralizedDataParallel
from shoal.wrapper.optimizers import optimizers_of, parameters_of
from shoal.wrapper.wrapper import replica_of

MEAN_HINT = "call accelerator.wait_for_everyone() first, or use `with model.averaged():`, on all processes"


def prepare(accelerator: Any, objects: Sequence[Any], settings: Mapping[str, Any]) -> tuple[Any, ...]:
    """Prepare `objects`, and wrap each model with the optimizers that hold its parameters."""
    adapter: _Adapter = vars(accelerator).get("shoal_adapter") or _Adapter(accelerator)
    optimizers = [each for each in objects if isinstance(each, torch.optim.Optimizer)]
    trained = {id(p) for optimizer in optimizers for p in parameters_of(optimizer)}
    models: dict[int, torch.nn.Module] = {}
    frozen: dict[int, torch.nn.Module] = {}
    for n, each in enumerate(objects):
        if not isinstance(each, torch.nn.Module):
            continue
        trainable = [p for p in each.parameters() if p.requires_grad]
        if n == 0 or any(id(p) in trained for p in trainable):
            models[n] = accelerator.prepare_model(each, evaluation_mode=True)  # skips DDP
        elif not trainable:
            frozen[n] = accelerator.prepare_model(each, evaluation_mode=True)
        else:
            warnings.warn(
                f"no optimizer in this call trains {type(each).__name__}, so Accelerate gives it to torch's DDP: pass "
                "its optimizer too, or freeze it with requires_grad_(False)",
                stacklevel=3,
            )
    rest = {n: each for n, each in enumerate(objects) if n not in models and n not in frozen}
    done = accelerator.prepare(*rest.values())
    prepared: dict[int, Any] = frozen | dict(zip(rest, done if len(rest) > 1 else [done], strict=True))
    proxies = [each for each in prepared.values() if isinstance(each, torch.optim.Optimizer)]
    for n, model in models.items():
        own = set(map(id, model.parameters()))
        its = [proxy for proxy in proxies if not own.isdisjoint(map(id, parameters_of(proxy)))] or proxies
        prepared[n] = wrapped = DecentralizedDataParallel(model, its, **settings)
        adapter.add(wrapped)
        for proxy in its:
            report_overflows(wrapped, proxy)
    return tuple(prepared[n] for n in range(len(objects)))


def report_overflows(wrapped: DecentralizedDataParallel, proxy: Any) -> None:
    """Make Accelerate's ``step_was_skipped`` true after an overflow, so that schedulers pause as under DDP.

    Accelerate infers it from ``step()`` not being called, but the wrapper needs every call. If gradients stay local,
    one process alone skips its update; that stays hidden, so that all keep the same schedule and number of steps.
    """
    replica, (optimizer,) = replica_of(wrapped), optimizers_of(proxy)
    for stepping in replica.steppings:
        if replica.traits.gradients and stepping.optimizer is optimizer:
            stepping.steps.on_overflow.append(partial(setattr, proxy, "_accelerate_step_called", False))


class _Adapter:
    """Replaces the accelerator's methods that save, load and unwrap models."""

    def __init__(self, accelerator: Any) -> None:
        self._accelerator = accelerator
        self._wrappers: list[DecentralizedDataParallel] = []
        self._loading = ""  # the folder, which load_state may choose by itself
        accelerator.shoal_adapter = self
        for name in ("unwrap_model", "wait_for_everyone", "save_state", "load_state"):
            setattr(accelerator, name, partial(getattr(self, f"_{name}"), getattr(accelerator, name)))
        accelerator.register_load_state_pre_hook(lambda models, folder: setattr(self, "_loading", folder))

    def add(self, wrapped: DecentralizedDataParallel) -> None:
        replica = replica_of(wrapped)
        replica.warns_on_evaluation = True
        replica.mean_hint = "use model.mean_model()" if replica.traits.asynchronous else MEAN_HINT
        self._wrappers = [*self._open(), wrapped]

    def _open(self) -> list[DecentralizedDataParallel]:
        return [wrapped for wrapped in self._wrappers if replica_of(wrapped).is_open]

    def _synchronous(self) -> list[DecentralizedDataParallel]:
        return [wrapped for wrapped in self._open() if not replica_of(wrapped).traits.asynchronous]

    def _unwrap_model(self, original: Any, model: Any, *args: Any, **kwargs: Any) -> Any:
        return original(model.module if isinstance(model, DecentralizedDataParallel) else model, *args, **kwargs)

    def _wait_for_everyone(self, original: Any) -> None:
        for replica in map(replica_of, self._synchronous()):
            if replica.differs:
                replica.hold_mean()
        original()

    def _save_state(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        """Collective only if a wrapper has state of its own in each process."""
        with ExitStack() as stack:
            for wrapped in self._synchronous():
                if wrapped.own_checkpoint:
                    replica = replica_of(wrapped)
                    if not replica.holds_mean:  # otherwise it stays, as wait_for_everyone has promised
                        stack.callback(replica.release_mean)
                    replica.hold_mean()  # in any case, since only some processes may still hold it
            folder = original(*args, **kwargs)
            for n, wrapped in enumerate(self._synchronous()):
                wrapping.save(_prefix(folder, n), wrapped, scaler=self._accelerator.scaler)
        return folder

    def _load_state(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        with ExitStack() as stack:
            for wrapped in self._open():
                stack.enter_context(replica_of(wrapped).quietly())  # safetensors reads the model's state first
            result = original(*args, **kwargs)
        for n, wrapped in enumerate(self._synchronous()):
            wrapping.resume(_prefix(self._loading, n), wrapped, step=wrapped.steps[0], scaler=self._accelerator.scaler)
        return result


def _prefix(folder: Any, number: int) -> str:
    return f"{folder}/model_{number}." if number else f"{folder}/"
