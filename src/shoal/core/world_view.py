"""A `World` that delegates to another, as the base of the views that change a few of its members."""

from __future__ import annotations

from typing import Any

from shoal.core.world import World


class WorldView(Any):
    """Passes every call on to `world`. A subclass overrides what it changes.

    The underlying world never calls the view: its `collective`, for example, does not use an overridden `send`.
    The base class `Any` lets a type checker accept a view as a `World`.
    """

    def __init__(self, world: World) -> None:
        self._world = world

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._world, name)
