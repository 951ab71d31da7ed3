"""Work that a failure does not interrupt must still notice a member that has failed."""

from __future__ import annotations

import pytest

from shoal.core.world import Tag, World
from shoal.errors import PeerLost
from shoal.simulation.virtual.faults import Freeze
from shoal.simulation.virtual.simulation import Simulation
from worlds.clusters import flat


def test_a_receive_fails_although_its_lost_source_has_connected_again() -> None:
    """The source has gone on without this peer meanwhile, so it will never send the message."""
    cluster = flat(2, latency=1e-3)
    sleeper, other = cluster.peers

    async def round_(world: World) -> None:
        with world.undisturbed():
            await world.sleep(10.0)
            assert other in world.present
            await world.recv(Tag("share"), source=other)

    async def program(world: World) -> float:
        await world.regroup(0)
        if world.me == sleeper:
            with pytest.raises(PeerLost, match=other):
                await world.attempt(round_(world))
        else:
            await world.sleep(100.0)
        return world.now()

    faults = [Freeze(peer=sleeper, at=1.0, seconds=2.0)]
    simulation = Simulation(cluster, faults=faults, open=True, peer_deadline=0.6, wait_deadline=60.0)
    assert simulation.run(program)[sleeper] < 15.0
