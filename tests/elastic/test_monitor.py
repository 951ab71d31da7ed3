"""The monitor of whole-model replicas: whom it bypasses, and when it asks for no further epochs."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import pairwise, product
from typing import Any
from unittest import mock

import pytest

from runtime.worker.test_adaptive import RUN, train
from runtime.worker.test_slow_uplinks import PARAMETERS, STEP_S, WIDER, A, B, cards
from shoal.core.world import Payload, Tag, World
from shoal.elastic.forecast import EpochForecast
from shoal.elastic.known_links import KnownLinks
from shoal.elastic.link_tests import LinkTests
from shoal.elastic.monitor import MAX_BACKOFF, Monitor
from shoal.elastic.pings import Pings
from shoal.job import Job
from shoal.mixing.pricing.prices import Deltas
from shoal.simulation.virtual.faults import Strain
from shoal.simulation.virtual.simulation import Simulation
from worlds.clusters import flat


@pytest.mark.system
@pytest.mark.parametrize("bandwidth", [300.0, pytest.param(1.0, marks=pytest.mark.slow)])
def test_a_host_whose_uplink_stalls_is_bypassed_by_its_friends(make_job: Callable[..., Job], bandwidth: float) -> None:
    job = make_job(*RUN, WIDER, "run.steps=60", "run.log_every=20")
    cluster = cards(4, 1.0)
    uplink = Strain(links=frozenset((A, to) for to in cluster.peers[1:]), at=3.0, seconds=40.0, bandwidth=bandwidth)
    played = train(job, cluster, uplink, numeric=False)
    events = played.simulation.traces[B].events
    first, bypass, *_ = [event.fields for event in events if event.kind == "synchronisation"]
    assert "period" in first["mixing"]
    assert (bypass["standby"], list(bypass["shares"])) == ((A,), list(cluster.peers[1:]))
    assert max(event.at for event in events if event.kind == "step") < 60 * STEP_S / 2


@pytest.mark.parametrize("slow_peer", [None, "p0005"])
def test_a_path_is_not_slow_because_deltas_and_updates_fill_its_uplink(slow_peer: str | None) -> None:
    uplink = 1e4
    cluster = flat(8, latency=0.001, up=uplink)
    others = cluster.peers[1:]
    found: list[str | None] = []

    async def program(world: World) -> None:
        links = KnownLinks(world, [world.me], measures=True)
        with links.pings.answering():
            if world.me != A:
                await world.sleep(100.0)
                return
            tests = LinkTests(world, links)
            tests.near = dict.fromkeys(others, (0.001, uplink))
            for peer, kind in product(others, ("deltas", "updates")):
                world.spawn(world.send(peer, Tag(kind), Payload((), 50_000)), kind)
            flows = Deltas(period=4).flows(len(cluster.peers))
            found.append(await tests.first_slow(others, within=5.0, flows=flows, is_inbound=False))
            await world.sleep(100.0 - world.now())

    faults = [Strain(links=frozenset({(A, slow_peer)}), at=0.0, seconds=30.0, bandwidth=uplink / 15)]
    Simulation(cluster, numeric=False, faults=faults if slow_peer else []).run(program)
    assert found == [slow_peer]


@pytest.mark.system
def test_a_step_that_waits_for_a_bundle_tests_no_link(
    make_job: Callable[..., Job], monkeypatch: pytest.MonkeyPatch
) -> None:
    """On full uplinks, the tests would make the next steps late too."""
    monkeypatch.setattr("shoal.mixing.deltas.owners.LEAST_CHUNK", PARAMETERS)
    job = make_job(*RUN, WIDER, "run.steps=24", "run.log_every=20", 'mixing={name="adaptive", period=8}')
    cluster = flat(4, latency=0.02, up=PARAMETERS / 160, flops=72 * PARAMETERS, memory_bandwidth=1e11)
    with mock.patch.object(Pings, "round_trip_s", autospec=True, side_effect=Pings.round_trip_s) as pings:
        played = train(job, cluster, numeric=False)
    assert [len(choice["shares"]) for choice in played.choices] == [4]
    ends = [event.at for event in played.simulation.traces[A].events if event.kind == "step"]
    durations = [end - start for start, end in pairwise(ends)]
    assert max(durations) > 1.1 * min(durations)
    assert pings.call_count == 0


@dataclass(frozen=True, kw_only=True)
class Hopeful(EpochForecast):
    """It always promises a gain."""

    def gain_with_speeds(self, speeds: Mapping[str, float]) -> float:
        return 2.0

    def gain_with_links(self, factor: float) -> float:
        return 1.0


@pytest.mark.parametrize(("changes", "slowdown"), [(True, 1), (False, MAX_BACKOFF)])
def test_epochs_that_change_nothing_become_rare(monkeypatch: pytest.MonkeyPatch, changes: bool, slowdown: int) -> None:
    requests: list[float] = []

    async def program(world: World) -> Any:
        monkeypatch.setattr(world, "renew", lambda: requests.append(world.now()))
        monitor = Monitor(world, KnownLinks(world, [world.me], measures=False), steps=10**6)
        for epoch in range(7):
            monitor.begin(Hopeful(step_s=0.5, compute_s=0.5), outline=epoch if changes else 0)
            while len(requests) == epoch:
                await world.sleep(0.5)
                monitor.judge_speeds(0, {})

    Simulation(flat(1)).run(program)
    *_, last_s = (after - before for before, after in pairwise(requests))
    assert last_s == pytest.approx(slowdown * requests[0], rel=0.1)
