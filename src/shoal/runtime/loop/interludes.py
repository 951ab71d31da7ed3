"""Logs how long a worker spends on work other than steps, for ``shoal explain``."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Literal

from shoal.core.world import World

INTERLUDE = "interlude"
Activity = Literal["membership", "evaluation", "samples", "checkpoints", "chat"]


@contextmanager
def interlude(world: World, activity: Activity) -> Iterator[None]:
    """Log the time inside this context, also if a failure ends it. Contexts must not be nested."""
    began = world.now()
    try:
        yield
    finally:
        if (seconds := world.now() - began) > 0:
            world.event(INTERLUDE, activity=activity, seconds=seconds)
