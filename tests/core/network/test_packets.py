"""Packets and the adaptive network: slow start by hand, sharing, and what the kinds must agree on."""

from __future__ import annotations

import math
import random
from collections.abc import Callable

import pytest

from shoal.cluster import Cluster
from shoal.core.network import NETWORKS, AdaptiveNetwork, Network, PacketNetwork
from shoal.core.network.messages import PACKET
from shoal.core.world import Payload, Tag, World
from shoal.simulation.virtual.simulation import Simulation
from soak import some
from worlds.clusters import flat

RATE = 12.5e6
ONE = PACKET / RATE  # seconds that a packet takes
Start = tuple[float, str, str, float]
KINDS = pytest.mark.parametrize("make", NETWORKS.values(), ids=NETWORKS)


def play(network: Network, starts: list[Start]) -> dict[int, float]:
    """Start these flows at their times, in order, as a world does; flow → when it ended."""
    ended: dict[int, float] = {}
    now = 0.0
    for flow, (at, src, dst, nbytes) in enumerate(starts):
        while at > now and (end := network.next_completion(at)) <= at:
            ended.update(dict.fromkeys(network.advance(end), end))
        if at > now:
            network.advance(at)
        now = at
        network.start(flow, src, dst, nbytes, at)
    while (end := network.next_completion()) < math.inf:
        ended.update(dict.fromkeys(network.advance(end), end))
    assert len(network) == 0
    return ended


def traffic(seed: int, workers: int = 4, flows: int = 60) -> list[Start]:
    """Messages of a few sizes between neighbours, some while others are under way."""
    draw, now, starts = random.Random(seed), 0.0, list[Start]()
    for _ in range(flows):
        now += draw.expovariate(20.0)
        src = draw.randrange(workers)
        dst = (src + draw.choice((1, workers - 1))) % workers
        starts.append((now, f"p{src:04d}", f"p{dst:04d}", float(draw.choice((8, 100, 1000)) * PACKET)))
    return starts


def losses(workers: int = 12) -> tuple[Cluster, list[Start]]:
    """All send to one, on whose slow downlink there is room for 64 packets, and not for ten of everybody."""
    cluster = flat(workers, latency=0.05, bandwidth=RATE, down=64 * PACKET / 0.4)
    starts = [(0.0, f"p{i:04d}", "p0000", float(size * PACKET)) for i in range(1, workers) for size in (3, 40, 1)]
    return cluster, starts


def far(workers: int, latency: float = 0.002, up: float = RATE) -> Cluster:
    return flat(workers, latency=latency, bandwidth=RATE, up=up)


@pytest.mark.system
@pytest.mark.parametrize(("packets", "latency"), [(5, 0.02), (100, 0.02), (600, 0.02), (20_000, 0.02), (20_000, 0.002)])
def test_one_flow_takes_its_slow_start_and_then_what_the_link_takes(packets: int, latency: float) -> None:
    # Each round sends twice as many as the one before, and begins when the first answer of that one is there; as soon
    # as a round lasts until the next can begin, the link is never idle again.
    rounds, sent, trip = 0, 0, 2.0 * latency
    while sent + 10 * 2**rounds < packets and 10 * 2**rounds * ONE < trip + ONE:
        sent, rounds = sent + 10 * 2**rounds, rounds + 1
    expected = rounds * (trip + ONE) + (packets - sent) * ONE
    ended = play(PacketNetwork(flat(2, latency=latency, bandwidth=RATE)), [(0.0, "p0000", "p0001", packets * PACKET)])
    assert ended[0] == pytest.approx(expected, abs=ONE)


@pytest.mark.parametrize("make", [PacketNetwork, AdaptiveNetwork])
def test_a_connection_sends_one_message_after_the_other(make: Callable[[Cluster], Network]) -> None:
    starts = [(0.0, "p0000", "p0001", 1000.0 * PACKET)] * 4
    ended = play(make(flat(2, latency=1e-5, bandwidth=RATE)), starts)
    assert list(ended.values()) == pytest.approx([1000 * ONE * k for k in (1, 2, 3, 4)], abs=ONE)


def test_equal_flows_to_different_hosts_fill_the_uplink_that_they_share() -> None:
    starts = [(0.0, "p0000", f"p{i:04d}", 4000.0 * PACKET) for i in (1, 2, 3)]
    ended = play(PacketNetwork(flat(4, latency=0.002, bandwidth=10 * RATE, up=RATE)), starts)
    assert max(ended.values()) == pytest.approx(12_000 * ONE, rel=0.01)
    assert min(ended.values()) > 0.8 * 12_000 * ONE


@pytest.mark.system
@KINDS
def test_no_link_carries_more_than_it_can(make: Callable[[Cluster], Network]) -> None:
    starts = traffic(3)
    ended = play(make(far(4)), starts)
    assert len(ended) == len(starts)
    for host in {src for _, src, _, _ in starts}:
        mine = sorted((ended[flow], nbytes) for flow, (_, src, _, nbytes) in enumerate(starts) if src == host)
        first = min(at for at, src, _, _ in starts if src == host)
        through = 0.0
        for end, nbytes in mine:
            through += nbytes
            assert through <= RATE * (end - first) * (1.0 + 1e-9) + PACKET


def test_every_packet_is_sent_once_unless_it_was_lost() -> None:
    network = PacketNetwork(far(2))
    play(network, [(0.0, "p0000", "p0001", 20_000.0 * PACKET + 1.0), (2.0, "p0000", "p0001", 7.0)])
    assert network.packets == 20_002


def test_what_finds_no_room_is_sent_again_and_holds_up_what_follows() -> None:
    cluster, starts = losses()
    network = PacketNetwork(cluster)
    ended = play(network, starts)
    assert network.packets > sum(nbytes for *_, nbytes in starts) / PACKET
    assert len(ended) == len(starts)
    assert all(ended[i] <= ended[i + 1] <= ended[i + 2] for i in range(0, len(starts), 3))
    assert max(ended.values()) > 11 * 44 * 0.4 / 64  # as long as the downlink takes for all of it


@pytest.mark.system
@pytest.mark.parametrize("up", [math.inf, RATE], ids=["ways apart", "uplinks shared"])
@pytest.mark.parametrize("latency", [0.0002, 0.002, 0.03])
@pytest.mark.parametrize("seed", some(range(8), 2))
def test_adaptive_ends_when_packets_do(seed: int, latency: float, up: float) -> None:
    starts, cluster = traffic(seed), far(4, latency=latency, up=up)
    packets, adaptive = play(PacketNetwork(cluster), starts), play(AdaptiveNetwork(cluster), starts)
    assert adaptive.keys() == packets.keys()
    assert max(adaptive.values()) == pytest.approx(max(packets.values()), rel=0.02)
    lasts = [sum(ended[flow] - start[0] for flow, start in enumerate(starts)) for ended in (adaptive, packets)]
    assert lasts[0] == pytest.approx(lasts[1], rel=0.05)
    assert adaptive == play(AdaptiveNetwork(cluster), starts)


@pytest.mark.system
@pytest.mark.parametrize("packets", [5, 100, 600, 50_000])
def test_adaptive_sends_one_message_as_packets_do_in_a_few_streams(packets: int) -> None:
    start, cluster = [(0.0, "p0000", "p0001", float(packets * PACKET))], far(2, latency=0.02)
    network = AdaptiveNetwork(cluster)
    assert play(network, start)[0] == pytest.approx(play(PacketNetwork(cluster), start)[0], abs=ONE)
    assert network.streams < 16


@KINDS
def test_without_limits_everything_is_there_at_once(make: Callable[[Cluster], Network]) -> None:
    starts = [(0.0, "p0000", "p0001", 1e9), (0.0, "p0000", "p0001", 0.0), (1.0, "p0000", "p0001", 1e9)]
    assert play(make(flat(2, latency=0.1, bandwidth=math.inf)), starts) == {0: 0.0, 1: 0.0, 2: 1.0}


@KINDS
def test_a_flow_that_is_broken_off_never_ends_and_makes_room(make: Callable[[Cluster], Network]) -> None:
    network = make(far(3, up=RATE))
    network.start(1, "p0000", "p0001", 10_000.0 * PACKET, 0.0)
    network.start(2, "p0000", "p0002", 10_000.0 * PACKET, 0.0)
    assert network.advance(0.6) == []
    network.cancel([1, 7], 0.6)
    assert len(network) == 1
    end = network.next_completion()
    assert end == pytest.approx(0.6 + 10_000 * ONE - 0.3, rel=0.05)
    assert network.advance(end) == [2]
    assert network.next_completion() == math.inf


@KINDS
def test_a_limited_way_waits_or_is_slower_until_the_limit_ends(make: Callable[[Cluster], Network]) -> None:
    network = make(far(2))
    network.start(1, "p0000", "p0001", 10_000.0 * PACKET, 0.0)  # 1.2 s alone
    network.advance(0.3)
    network.limit(lambda src, dst: 0.0, 0.3)
    assert network.advance(5.0) == []
    network.limit(lambda src, dst: RATE / 4.0, 5.0)
    network.advance(6.2)  # another quarter
    network.limit(None, 6.2)
    end = network.next_completion()
    assert end == pytest.approx(6.8, abs=0.1)
    assert network.advance(end) == [1]


@pytest.mark.parametrize("kind", NETWORKS)
def test_a_simulation_takes_the_network_that_its_settings_name(kind: str) -> None:
    async def program(world: World) -> float:
        other = next(peer for peer in world.peers if peer != world.me)
        tag = Tag("x", 0)
        await world.send(other, tag, Payload((), 100 * PACKET))
        await world.recv(tag, source=other)
        return world.now()

    times = Simulation(flat(2, latency=0.02, bandwidth=RATE), numeric=False, network=kind).run(program)
    alone = 0.032 if kind == "fluid" else 3 * (0.04 + ONE) + 30 * ONE + 0.02  # 10, 20, 40, and the last 30
    assert list(times.values()) == pytest.approx([alone] * 2, abs=2 * ONE)


@pytest.mark.parametrize("make", [PacketNetwork, AdaptiveNetwork])
def test_messages_have_no_rates_to_watch(make: Callable[[Cluster], Network]) -> None:
    with pytest.raises(ValueError, match="no rates"):
        make(far(2)).start(1, "p0000", "p0001", 1.0, 0.0, lambda flow, rate: None)
