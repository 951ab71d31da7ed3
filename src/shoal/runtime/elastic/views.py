"""The world as some of its members see it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, cast

from shoal.core.world import Peer, World


class _Among:
    def __init__(self, world: World, peers: tuple[Peer, ...]) -> None:
        self._world = world
        self.peers = peers
        self.members = replace(world.members, peers=peers)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._world, name)


def among(world: World, peers: tuple[Peer, ...]) -> World:
    """`world` as if only `peers` were its members."""
    return cast(World, _Among(world, peers))


def without_bypassed(world: World) -> World:
    bypassed = world.members.bypassed
    return among(world, tuple(peer for peer in world.peers if peer not in bypassed)) if bypassed else world
