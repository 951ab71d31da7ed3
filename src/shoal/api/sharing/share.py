"""`shoal.share`: friends who run the same script train with it."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import asdict, replace
from numbers import Integral
from typing import Any

from torch import nn

from shoal.api.sharing.loader import SharedLoader
from shoal.api.sharing.loop import Length, SharedLoop
from shoal.api.sharing.member import INVITATION, ShareOptions
from shoal.errors import UserError
from shoal.launcher.spec import Elastic
from shoal.transport.peering.invitation import Invitation

EXAMPLE = "shoal.share(model, optimizer, loader, epochs=3)"


def share(
    trainer_or_model: Any,
    optimizer: Any = None,
    loader: Any = None,
    *,
    epochs: int | None = None,
    steps: int | None = None,
    accumulation: int | None = None,
    scheduler: Any = None,
    first_step: int = 0,
    invitation: str | None = None,
    name: str | None = None,
    port: int | None = None,
    address: str | None = None,
    relays: str | Sequence[str] = (),
    upload_limit: str | None = None,
) -> Any:
    """Let friends who run the same script join its training, and leave it, at any time.

    Call it with a ``Trainer`` before ``trainer.train()``. With a model, its optimizer and its loader, it returns a
    loader to use instead. Without the loader it returns a context manager, whose ``batches(loader)`` feeds the loop.
    An invitation is printed when training begins.

    Args:
        epochs, steps: the length of a plain loop; give one of them. A step is one of the optimizer.
        accumulation: the batches of a step, unless Accelerate counts them.
        scheduler: of a plain loop, whether it advances with each step or with each epoch.
        first_step: the steps that a plain loop has done before it resumes.
        invitation: joins that run instead of hosting one. By default it is read from ``SHOAL_INVITATION``.
        name, port, address, relays, upload_limit: as the options of ``shoal host``. A friend ignores `port`, `address`
            and `relays`, since it runs the same line.

    Raises:
        UserError: the script cannot be shared. A script that differs from the host's is refused when training begins.
    """
    text = invitation or os.environ.get(INVITATION) or None
    relays = (relays,) if isinstance(relays, str) else tuple(relays)
    placement = Elastic(name=name, upload_limit=upload_limit)
    if not text:
        placement = replace(placement, port=port, address=address, relays=relays)
    options = ShareOptions(invitation=text and str(Invitation.find(text)), placement=placement)
    if hasattr(trainer_or_model, "get_batch_samples"):
        from shoal.api.sharing.trainer import share_trainer

        if first_step or any(each is not None for each in (optimizer, loader, epochs, steps, accumulation, scheduler)):
            raise UserError("a Trainer has its own optimizer, schedule and steps", hint="call shoal.share(trainer)")
        return share_trainer(trainer_or_model, options)
    length = Length(steps=steps, epochs=epochs, accumulation=accumulation, first_step=first_step)
    _check_parts(trainer_or_model, optimizer, scheduler)
    _check_length(length)
    run = SharedLoop(options, trainer_or_model, optimizer, scheduler, length)
    return run if loader is None else SharedLoader(run, loader)


def _check_parts(model: Any, optimizer: Any, scheduler: Any) -> None:
    if any("lightning" in kind.__module__ and kind.__name__ == "Trainer" for kind in type(model).__mro__):
        raise UserError("a Lightning Trainer cannot be shared", hint="share a transformers Trainer or a plain loop")
    if not isinstance(model, nn.Module):
        problem = f"a {type(model).__name__} is neither a transformers Trainer nor a model"
        raise UserError(problem, hint="put several models into one nn.ModuleList")
    if optimizer is None:
        raise UserError("a plain loop needs its optimizer", hint=f"call {EXAMPLE}")
    if not hasattr(optimizer, "param_groups"):
        problem = f"a {type(optimizer).__name__} is not an optimizer"
        raise UserError(problem, key="optimizer", hint="use one optimizer, with a parameter group for each model")
    if scheduler is not None and not hasattr(scheduler, "step"):
        problem = f"a {type(scheduler).__name__} is not a scheduler"
        raise UserError(problem, key="scheduler", hint="combine several in a SequentialLR or a ChainedScheduler")


def _check_length(length: Length) -> None:
    if (length.steps is None) == (length.epochs is None):
        raise UserError("a plain loop needs either its epochs or its steps", hint=f"call {EXAMPLE}")
    for key, value in asdict(length).items():
        least = 0 if key == "first_step" else 1
        if value is not None and not (isinstance(value, Integral) and int(value) >= least):
            raise UserError(f"expected a whole number, at least {least}", key=key, value=value)
    if length.steps is not None and length.first_step >= length.steps:
        raise UserError(f"the loop has only {length.steps:,} steps", key="first_step", value=length.first_step)
