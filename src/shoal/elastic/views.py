"""Views of a world that hide some of its members."""

from __future__ import annotations

from dataclasses import replace

from shoal.core.world import Members, Peer, World
from shoal.core.world_view import WorldView


class _Among(WorldView):
    def __init__(self, world: World, peers: tuple[Peer, ...]) -> None:
        super().__init__(world)
        self._members = replace(world.members, peers=peers)

    @property
    def members(self) -> Members:
        return self._members

    @property
    def peers(self) -> tuple[Peer, ...]:
        return self._members.peers


def among(world: World, peers: tuple[Peer, ...]) -> World:
    """`world` as if only `peers` were its members."""
    return _Among(world, peers)


def without_bypassed(world: World) -> World:
    bypassed = world.members.bypassed
    return among(world, tuple(peer for peer in world.peers if peer not in bypassed)) if bypassed else world
