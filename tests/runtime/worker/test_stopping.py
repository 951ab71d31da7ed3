"""Peers stop together, and leave one by one."""

from __future__ import annotations

import pytest

from shoal import cluster as clusters
from shoal.core.world import Payload, Peer, Tag, World
from shoal.runtime.loop.stopping import WHEN, Stopping
from shoal.simulation.virtual.simulation import Simulation

pytestmark = pytest.mark.system


class _SlowToReturn:
    """A world whose `send` returns long after the message has arrived, as a transport's acknowledgement may."""

    def __init__(self, world: World) -> None:
        self._world = world

    def __getattr__(self, name: str) -> object:
        return getattr(self._world, name)

    async def send(self, to: Peer, tag: Tag, payload: Payload) -> None:
        await self._world.send(to, tag, payload)
        if tag.kind == WHEN:
            await self._world.sleep(5.0)


@pytest.mark.parametrize("n", [2, 3])
def test_peers_that_leave_once_released_are_not_lost(n: int) -> None:
    async def program(world: World) -> int | None:
        stopping = Stopping(_SlowToReturn(world), should_stop=lambda: False)  # type: ignore[arg-type]
        assert await stopping.may_begin(0)
        await stopping.finish()
        return stopping.last_step

    assert set(Simulation(clusters.local(n)).run(program).values()) == {None}


@pytest.mark.parametrize("leader_step_s", [59.0, 61.0])
def test_no_peer_begins_a_step_after_all_were_asked_to_stop(leader_step_s: float) -> None:
    async def program(world: World) -> int:
        stopping = Stopping(world, should_stop=lambda: world.now() > 30.0)
        done = 0
        while await stopping.may_begin(done):
            await world.sleep(leader_step_s if world.me == world.peers[0] else 60.0)
            done += 1
        await stopping.finish()
        return done

    assert list(Simulation(clusters.local(3)).run(program).values()) == [1, 1, 1]


def test_a_second_pause_does_not_replace_one_that_a_slow_peer_has_not_reached() -> None:
    async def program(world: World) -> list[int]:
        leads = world.me == world.peers[0]
        stopping = Stopping(world, should_stop=lambda: False)
        pauses = []
        for step in range(4):
            assert await stopping.may_begin(step)
            if stopping.pauses_before(step):
                pauses.append(step)
            if leads and step < 2:
                await stopping.pause()
            await world.sleep(1.0 if leads else 3.0)
        await stopping.finish()
        return pauses

    assert list(Simulation(clusters.local(2)).run(program).values()) == [[1, 2], [1, 2]]
