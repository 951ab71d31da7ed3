"""Which transfers of state are given up because they are slower than predicted."""

from __future__ import annotations

import math
from collections.abc import Sequence

import pytest

from shoal.core.world import World
from shoal.elastic.known_links import KnownLinks
from shoal.elastic.link_tests import LinkTests
from shoal.elastic.stalls import StallWatch
from shoal.elastic.transfer_watch import TransferPace, TransferWatch
from shoal.errors import PeerLost
from shoal.runtime.step.state_transfer import Move
from shoal.simulation.virtual.faults import Strain
from shoal.simulation.virtual.simulation import Simulation
from worlds.clusters import flat

A, B = flat(2).peers
LATENCY_S = 0.02
BANDWIDTH = 1e5
NBYTES = 10_000_000


def is_ever_slow(rates: Sequence[float]) -> bool:
    """For a transfer that has these shares of `BANDWIDTH`, each for a second."""
    pace = TransferPace(NBYTES, BANDWIDTH / 4)
    return any(pace.is_slow(now, int(BANDWIDTH * sum(rates[: now + 1]))) for now, rate in enumerate(rates) if rate)


@pytest.mark.parametrize(
    ("rates", "expected"),
    [
        pytest.param([0.1] * 16, True, id="slow"),
        pytest.param([1.0] * 5 + [0.1] * 40, True, id="slowed down early"),
        pytest.param([0.3] * 300, False, id="somewhat slow"),
        pytest.param([1.0] + [0.0] * 300 + [1.0] * 99, False, id="a pause"),
        pytest.param([1.0] * 30 + [0.1] * 60 + [1.0] * 64, False, id="a dip"),
        pytest.param([1.0] * 60 + [0.1] * 400, False, id="mostly done"),
    ],
)
def test_only_a_lastingly_slow_transfer_is_slow(rates: Sequence[float], expected: bool) -> None:
    assert is_ever_slow(rates) == expected


@pytest.mark.parametrize(("link_share", "expected"), [(0.1, [False, True, False, True]), (1.0, [True] * 4)])
def test_a_transfer_is_given_up_only_for_a_slow_link_and_never_twice_in_a_row(
    link_share: float, expected: list[bool]
) -> None:
    """The bytes arrive slowly in both cases."""

    async def receive(watch: TransferWatch, links: KnownLinks, world: World) -> None:
        with links.pings.answering(), watch.receiving([Move(to=B, senders={A: 1.0}, nbytes=NBYTES)]) as record:
            for second in range(40):
                record(int(0.1 * BANDWIDTH * second))
                await world.sleep(1.0)

    async def program(world: World) -> list[bool]:
        links = KnownLinks(world, [world.me], measures=True)
        if world.me == A:
            with links.pings.answering():
                await world.sleep(200.0)
            return []
        tests = LinkTests(world, links)
        tests.inbound = {A: (LATENCY_S, BANDWIDTH)}
        watch = TransferWatch(world, tests, StallWatch(world, links, tests))
        completed = []
        for _ in expected:
            try:
                await world.attempt(receive(watch, links, world))
                completed.append(True)
            except PeerLost:
                completed.append(False)
        assert links.is_outdated == (not all(expected))
        await world.sleep(200.0)  # its end would interrupt the other
        return completed

    strain = Strain(links=frozenset({(A, B)}), at=0.0, seconds=math.inf, bandwidth=link_share * BANDWIDTH)
    simulation = Simulation(flat(2, latency=LATENCY_S, bandwidth=BANDWIDTH), faults=[strain])
    assert simulation.run(program)[B] == expected
