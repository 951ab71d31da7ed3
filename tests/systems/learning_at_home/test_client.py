"""The expert client: late peers are omitted, silent ones are not queried, and returning ones are found again."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import nullcontext

import pytest
import torch

from shoal.core.world import Peer, Tag, World, dense
from shoal.simulation.virtual.faults import Freeze
from shoal.simulation.virtual.simulation import Simulation
from shoal.systems.learning_at_home.client import Asking
from shoal.systems.learning_at_home.host import ANSWER, ASK, Ask, Host
from soak import some
from worlds.clusters import flat

GRACE = 0.5
EXPIRY = 3.0
ME = "p0000"


def asking(world: World) -> Asking:
    host = Host(world, {}, rate=lambda t: 0.0, clip=None, within=nullcontext)
    return Asking(world, host, world.peers, grace_s=GRACE, expiry_s=EXPIRY)


async def answer_after(world: World, seconds: float) -> None:
    """Answer each request after `seconds`."""
    while True:
        request = await world.recv_any(ASK, within=1e3)
        await world.sleep(seconds)
        await world.send(request.source, Tag(ANSWER, request.tag.step, request.tag.part[:1]), request.body)


def asks(peers: tuple[Peer, ...]) -> dict[Peer, Ask]:
    return {peer: Ask(t=0, layer=0, asked=((0, 2),), body=dense(torch.ones(2, 3))) for peer in peers if peer != ME}


@pytest.mark.parametrize(
    ("delays", "least", "expected", "at"),
    [
        ({1: 0.1, 2: 0.2, 3: 0.3}, 3, {1, 2, 3}, 0.3),
        ({1: 0.1, 2: 0.3, 3: 9.0}, 1, {1, 2}, 0.1 + GRACE),
        ({1: 0.1, 2: 0.9, 3: 9.0}, 2, {1, 2}, 0.9 + GRACE),
        ({1: 9.0, 2: 9.0, 3: 9.0}, 1, set[int](), EXPIRY),
    ],
)
def test_stragglers_are_omitted_after_the_grace_period(
    delays: Mapping[int, float], least: int, expected: set[int], at: float
) -> None:
    async def program(world: World) -> tuple[set[int], float]:
        if world.me != ME:
            server = world.spawn(answer_after(world, delays[int(world.me[1:])]), "server")
            await world.sleep(20.0)
            server.cancel()
            return set(), 0.0
        client = asking(world)
        answers = await client.ask(0, asks(world.peers), lambda answered: len(answered) >= least)
        when = world.now()
        await world.sleep(20.0 - when)
        client.close()
        return {int(peer[1:]) for peer in answers}, when

    answers, when = Simulation(flat(4, bandwidth=1e12)).run(program)[ME]
    assert answers == expected
    assert when == pytest.approx(at, abs=1e-6)


@pytest.mark.parametrize("away", some([EXPIRY * (1.5 + k / 10) for k in range(20)], 3))
def test_a_silent_peer_is_not_queried_until_it_answers(away: float) -> None:
    """Its answers to earlier requests revive it."""

    async def program(world: World) -> list[tuple[float, bool]]:
        if world.me != ME:
            server = world.spawn(answer_after(world, 0.01), "server")
            await world.sleep(4 * EXPIRY)
            server.cancel()
            return []
        client = asking(world)
        seen: list[tuple[float, bool]] = []
        while world.now() < 3 * EXPIRY:
            alive = client.alive(0)
            seen.append((world.now(), "p0001" in alive))
            await client.ask(0, {p: a for p, a in asks(world.peers).items() if p in alive}, bool)
            await world.sleep(0.05)
        await world.sleep(EXPIRY)
        client.close()
        return seen

    fault = Freeze("p0001", at=0.2, seconds=away)
    seen = Simulation(flat(3, bandwidth=1e12), faults=[fault], peer_deadline=1e3).run(program)[ME]
    assert all(alive for at, alive in seen if at < 0.2 + EXPIRY)
    assert not any(alive for at, alive in seen if 0.3 + EXPIRY + GRACE < at < 0.2 + away)
    assert all(alive for at, alive in seen if at > 0.3 + away + GRACE)
