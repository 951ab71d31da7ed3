"""Latency and bandwidth between the members of a run, measured over their `World`.

A sender transmits bursts of growing size until one takes long enough to time, and the receiver acknowledges each. In
round k every member sends to its k-th successor, so no uplink or downlink carries two measurements at once.

Training waits for that, so a newcomer *surveys* its links in both directions before it asks to join.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from statistics import median

import torch

from shoal.core.decisions import LONG_WAIT_S
from shoal.core.world import Link, Payload, Peer, Tag, World
from shoal.errors import Late, PeerLost
from shoal.runtime.elastic.pings import Pings

BURST = "link-burst"
ACK = "link-ack"
BURST_BYTES = (1, 1 << 16, 1 << 18, 1 << 20, 1 << 22)
"""The first one gives the round-trip time."""
SMALL_BURST_BYTES = (1 << 9, 1 << 11, 1 << 13, 1 << 15)
"""Tried before the others on a link that may have become very slow."""
LONG_ENOUGH_S = 0.25
"""The least duration of a burst that is timed."""
LONG_ENOUGH_ROUND_TRIPS = 6
"""The same in round trips, a few of which pass in slow start on any new connection, whatever its bandwidth."""
NOISE = 1.1
MOST_SHARING = 4.0
"""A link that has slowed by a factor between these may only have carried the last epoch's traffic too. It is timed
twice."""
ROUNDS = 4
"""Successors that a member measures. Its other links are assumed to be like those."""
ASSUMED_BYTES_PER_S = 2.5e6
"""Before any measurement: a home uplink of 20 Mbit/s."""
SURVEY_ECHO_S = 1.0
SURVEY_BURST_S = 10.0
"""A survey leaves out a peer that takes longer to answer, such as one that is still loading, or to pass a burst."""

Survey = Mapping[Peer, tuple[float, float, float]]
"""Peer → the latency in seconds, and the bytes per second to it and from it."""


class LinkMeter:
    """The links from this member to the others. A bandwidth that the world already knows is not measured."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._measured: dict[Peer, Link] = {}

    def unmeasured(self) -> list[Peer]:
        """The members whose links `measure` should time."""
        world = self._world
        self._measured = {peer: link for peer, link in self._measured.items() if peer in world.peers}
        position = world.peers.index(world.me)
        count = len(world.peers)
        successors = [world.peers[(position + k) % count] for k in range(1, min(count, 1 + ROUNDS))]
        return [p for p in successors if p not in self._measured and math.isinf(world.link(p).bandwidth_bytes_per_s)]

    async def measure(self, wanted: Mapping[Peer, Collection[Peer]], *, again: bool = False) -> None:
        """A collective call; `wanted` is every member's result of `unmeasured`, or any links to measure `again`."""
        world = self._world
        position = world.peers.index(world.me)
        count = len(world.peers)
        for k in range(1, min(count, 1 + ROUNDS)):
            to = world.peers[(position + k) % count]
            source = world.peers[(position - k) % count]
            echo = world.spawn(self._echo(source), ACK) if world.me in wanted.get(source, ()) else None
            if to in wanted.get(world.me, ()):
                self._record(to, await self._time(to, SMALL_BURST_BYTES if again else ()))
            if echo is not None:
                await echo

    def adopt(
        self, wanted: Mapping[Peer, Collection[Peer]], surveys: Mapping[Peer, Survey], machines: Mapping[Peer, str]
    ) -> dict[Peer, list[Peer]]:
        """Take the `wanted` links from the members' `surveys`, which hold for all devices of their `machines`. Returns
        those that are left for `measure`."""
        surveyed: dict[tuple[str, str], Link] = {}
        for peer, own in surveys.items():
            for other, (latency_s, upload, download) in own.items():
                if other in machines:
                    surveyed[machines[peer], machines[other]] = Link(latency_s, upload)
                    surveyed[machines[other], machines[peer]] = Link(latency_s, download)
        left: dict[Peer, list[Peer]] = {peer: [] for peer in wanted}
        for peer, others in wanted.items():
            for to in others:
                link = surveyed.get((machines[peer], machines.get(to, to)))
                if link is None:
                    left[peer].append(to)
                elif peer == self._world.me:
                    self._record(to, link)
        return left

    def _record(self, to: Peer, link: Link) -> None:
        self._measured[to] = link
        self._world.event("link", to=to, latency_s=link.latency_s, bandwidth_bytes_per_s=link.bandwidth_bytes_per_s)

    def links(self) -> dict[Peer, Link]:
        """To each other member."""
        world = self._world
        usual = median([link.bandwidth_bytes_per_s for link in self._measured.values()] or [ASSUMED_BYTES_PER_S])
        known = {peer: self._measured.get(peer) or world.link(peer) for peer in world.peers if peer != world.me}
        return {
            peer: Link(link.latency_s, usual) if math.isinf(link.bandwidth_bytes_per_s) else link
            for peer, link in known.items()
        }

    async def _time(self, to: Peer, small_sizes: Sequence[int] = ()) -> Link:
        sizes = [BURST_BYTES[0], *small_sizes, *BURST_BYTES[1:]]
        await self._burst(to, 1)  # waits until the receiver has begun this round
        timed = partial(_timed_link, partial(self._burst, to), sizes)
        link = await timed()
        if small_sizes and NOISE < self.links()[to].bandwidth_bytes_per_s / link.bandwidth_bytes_per_s < MOST_SHARING:
            link = max(link, await timed(), key=lambda each: each.bandwidth_bytes_per_s)
        await self._world.send(to, self._tag(BURST), Payload((), 0))
        return link

    async def _burst(self, to: Peer, size: int) -> float:
        world = self._world
        burst = torch.zeros(size, dtype=torch.uint8, device=world.device)  # takes the path of an activation
        began = world.now()
        await world.send(to, self._tag(BURST), Payload((burst,), size))
        await world.recv(self._tag(ACK), source=to, within=LONG_WAIT_S)
        return world.now() - began

    async def _echo(self, source: Peer) -> None:
        world = self._world
        while (await world.recv(self._tag(BURST), source=source, within=LONG_WAIT_S)).body.nbytes:
            await world.send(source, self._tag(ACK), Payload((), 0))

    def _tag(self, kind: str) -> Tag:
        return Tag(kind, part=(self._world.members.epoch,))


async def survey(world: World, pings: Pings, peers: Sequence[Peer]) -> Survey:
    """Measure the unknown links of the first few `peers`, while they train."""
    unknown = [peer for peer in peers if math.isinf(world.link(peer).bandwidth_bytes_per_s)]
    unresponsive = await pings.unresponsive(dict.fromkeys(unknown, SURVEY_ECHO_S))
    responsive = [peer for peer in unknown if peer not in unresponsive]
    links = {}
    for peer in responsive[: 2 * ROUNDS]:
        with suppress(Late, PeerLost):
            links[peer] = await _survey_link(pings, peer)
    return links


async def _survey_link(pings: Pings, peer: Peer) -> tuple[float, float, float]:
    ping = partial(pings.round_trip_s, peer, within=SURVEY_BURST_S)
    upload = await _timed_link(ping, BURST_BYTES, is_busy=True)
    download = await _timed_link(lambda size: ping(0, reply_bytes=size), BURST_BYTES, is_busy=True)
    return min(upload.latency_s, download.latency_s), upload.bandwidth_bytes_per_s, download.bandwidth_bytes_per_s


async def _timed_link(burst: Callable[[int], Awaitable[float]], sizes: Sequence[int], *, is_busy: bool = False) -> Link:
    """Time a `burst` of each size, until one takes long enough. A peer that `is_busy` may have answered late, so a long
    burst is then repeated."""
    seconds: list[float] = []
    for size in sizes:
        seconds.append(await burst(size))
        if is_busy and seconds[-1] >= LONG_ENOUGH_S:
            seconds[-1] = min(seconds[-1], await burst(size))
        if seconds[-1] - seconds[0] >= max(LONG_ENOUGH_S, LONG_ENOUGH_ROUND_TRIPS * min(seconds)):
            break
    round_trip = min(seconds)
    return Link(round_trip / 2, sizes[len(seconds) - 1] / max(seconds[-1] - round_trip, 1e-3))
