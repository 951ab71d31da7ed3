"""`shoal.share`: friends who run the same script train with it."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from shoal.api.sharing.loop import SharedLoop
from shoal.api.sharing.member import INVITATION, ShareOptions
from shoal.errors import UserError
from shoal.launcher.spec import Elastic
from shoal.transport.peering.invitation import Invitation


def share(
    trainer_or_model: Any,
    optimizer: Any = None,
    *,
    steps: int | None = None,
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

    Call it with a ``Trainer`` before ``trainer.train()``. With a model and its optimizer it returns a context manager,
    whose ``batches(loader)`` feeds a plain loop. An invitation is printed when training begins.

    Args:
        steps, scheduler: of a plain loop.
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

        if optimizer is not None or steps is not None or scheduler is not None or first_step:
            raise UserError("a Trainer has its own optimizer, schedule and steps", hint="call shoal.share(trainer)")
        return share_trainer(trainer_or_model, options)
    if optimizer is None or steps is None or not 0 <= first_step < steps:
        hint = "call shoal.share(trainer), or shoal.share(model, optimizer, steps=600)"
        raise UserError("a plain loop needs its optimizer, and more steps than it has done", hint=hint)
    return SharedLoop(options, trainer_or_model, optimizer, scheduler, steps, first_step)
