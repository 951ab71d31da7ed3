"""Latency and bandwidth between the members of a run, measured over their `World`.

A sender transmits bursts of growing size until one takes long enough to time, and the receiver acknowledges each. In
round k every member sends to its k-th successor, so no uplink or downlink carries two measurements at once. In a large
group a member measures only two of its links, and takes the faster for its uplink. Any other is measured
once it has delayed a step, and for as long as it is clearly slower than the rest.

Training waits for that, so a newcomer to a small group *surveys* its links in both directions before it asks to join.
It gets only a share of an uplink that is busy, so its figures are dropped if they look like that.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import permutations
from statistics import median_high, median_low
from typing import Any

import torch

from shoal.core.decisions import LONG_WAIT_S
from shoal.core.world import Link, Payload, Peer, Tag, World
from shoal.elastic.pings import Pings
from shoal.elastic.reports import MemberLinks, Reports
from shoal.errors import Late, PeerLost

BURST = "link-burst"
ACK = "link-ack"
BURST_BYTES = (1, 1 << 16, 1 << 18, 1 << 20, 1 << 22)
"""The sizes of the bursts. The first one gives the round-trip time."""
SMALL_BURST_BYTES = (1 << 9, 1 << 11, 1 << 13, 1 << 15)
"""The sizes that are tried first on a link that may have become very slow."""
LONG_ENOUGH_S = 0.25
"""The least duration of a burst that is timed."""
LONG_ENOUGH_ROUND_TRIPS = 6
"""The least duration in round trips, a few of which pass in slow start on any new connection, whatever its
bandwidth."""
NOISE = 1.1
MOST_SHARING = 4.0
"""A link that has slowed by a factor between these may only have carried the last epoch's traffic too. It is timed
twice."""
SMALL_GROUP = 5
PARTNERS = 2
"""Up to `SMALL_GROUP` members measure all their links. More measure those to so many successors each."""
SLOWER = 2.0
"""A link is clearly slower than a member's others by this factor."""
SLOW_PATH = 4.0
"""A path is slow if the other links of both its ends are this many times as fast."""
BUSY = 1.5
"""A surveyed bandwidth that is lower than its sender has assumed, by this factor, may be a share of a busy uplink."""
ASSUMED_BYTES_PER_S = 2.5e6
"""The bandwidth that is assumed before any measurement: a home uplink of 20 Mbit/s."""
SURVEY_ECHO_S = 1.0
SURVEY_BURST_S = 10.0
"""A survey leaves out a peer that takes longer to answer, such as one that is still loading, or to pass a burst."""

Survey = Mapping[Peer, tuple[float, float, float]]
"""Peer → the latency in seconds, and the bytes per second to it and from it."""
Wanted = Mapping[Peer, Collection[Peer]]
"""Member → the members to which it measures its links."""


class LinkMeter:
    """The links from this member to the others. A bandwidth that the world already knows is not measured."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._measured: dict[Peer, Link] = {}

    def unmeasured(self) -> list[Peer]:
        """The successors whose links it has not measured."""
        world = self._world
        self._measured = {peer: link for peer, link in self._measured.items() if peer in world.peers}
        successors = [to for to, _ in _rounds(world.peers, world.me)[: SMALL_GROUP - 1]]
        return [p for p in successors if p not in self._measured and math.isinf(world.link(p).bandwidth_bytes_per_s)]

    def slow(self) -> set[Peer]:
        """The peers whose measured links are clearly slower than the others."""
        limit = self._usual_bandwidth() / SLOWER
        return {peer for peer, link in self._measured.items() if link.bandwidth_bytes_per_s < limit}

    def forget_unless_slow(self, peers: Collection[Peer]) -> None:
        """Forget links that are not measured regularly, which would hide a later change of the uplink."""
        for peer in {*peers} - self.slow():
            self._measured.pop(peer, None)

    def _usual_bandwidth(self) -> float:
        return median_high([link.bandwidth_bytes_per_s for link in self._measured.values()] or [ASSUMED_BYTES_PER_S])

    async def measure(self, wanted: Wanted, *, again: bool = False) -> None:
        """Measure the `wanted` links, which are new or are measured `again`. All members call this together."""
        world = self._world
        for to, source in _rounds(world.peers, world.me):
            echo = world.spawn(self._echo(source), ACK) if world.me in wanted.get(source, ()) else None
            if to in wanted.get(world.me, ()):
                self._record(to, await self._time(to, SMALL_BURST_BYTES if again else ()))
            if echo is not None:
                await echo

    def adopt(self, wanted: Wanted, links: Mapping[Peer, MemberLinks], machines: Mapping[Peer, str]) -> Wanted:
        """Take the `wanted` links from the members' surveys, which hold for all devices of their `machines`. Returns
        those that are left for `measure`. If training must wait for one between machines, all are."""
        surveyed = _surveyed(links, machines)
        left = {
            peer: [to for to in own if (machines[peer], machines[to]) not in surveyed] for peer, own in wanted.items()
        }
        if any(machines[peer] != machines[to] for peer, others in left.items() for to in others):
            return wanted
        me = self._world.me
        for to in wanted[me]:
            if to not in left[me]:
                self._record(to, surveyed[machines[me], machines[to]])
        return left

    def _record(self, to: Peer, link: Link) -> None:
        self._measured[to] = Link(_rounded(link.latency_s), _rounded(link.bandwidth_bytes_per_s))
        self._world.event("link", to=to, latency_s=link.latency_s, bandwidth_bytes_per_s=link.bandwidth_bytes_per_s)

    def links(self) -> dict[Peer, Link]:
        """The link to each other member. An unknown bandwidth is taken to be the median of the measured ones."""
        world = self._world
        usual = self._usual_bandwidth()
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


def wanted_links(links: Mapping[Peer, MemberLinks], machines: Mapping[Peer, str], *, again: bool) -> Wanted:
    """The links that the members measure: their `MemberLinks.unmeasured`, or all of them `again`. A machine's devices
    are each other's successors, so they need more than `PARTNERS` to reach another machine."""
    peers = [*links]
    is_large = len(peers) > SMALL_GROUP and len({*machines.values()}) == len(peers)
    newcomers = {peer for peer, own in links.items() if len(own.unmeasured) == SMALL_GROUP - 1}
    wanted: dict[Peer, Collection[Peer]] = {}
    for peer, own in links.items():
        successors = [to for to, _ in _rounds(peers, peer)[: SMALL_GROUP - 1]]
        if is_large:  # a departure gives members new successors, but their uplinks are known
            successors = [to for to in successors[:PARTNERS] if again or not newcomers.isdisjoint((peer, to))]
        wanted[peer] = [to for to in successors if again or to in own.unmeasured]
    return wanted


def suspected_links(links: Mapping[Peer, MemberLinks]) -> Mapping[Peer, set[Peer]]:
    """Member → those to which it has a link that either end lists in `MemberLinks.suspected`."""
    return {
        peer: {other for other, its in links.items() if other in own.suspected or peer in its.suspected} - {peer}
        for peer, own in links.items()
    }


def slow_paths(reports: Reports[Any]) -> dict[tuple[Peer, Peer], float]:
    """The ends of each slow path, in order → its bytes per second in the slower direction."""
    if len(reports) < 3:
        return {}
    bandwidths = {(one, other): reports[one].links.near[other][1] for one, other in permutations(reports, 2)}
    outgoing = {one: sorted(bandwidths[one, other] for other in reports if other != one) for one in reports}
    incoming = {one: sorted(bandwidths[other, one] for other in reports if other != one) for one in reports}
    paths: dict[tuple[Peer, Peer], float] = {}
    for (one, other), bandwidth in bandwidths.items():
        if SLOW_PATH * bandwidth < min(median_low(outgoing[one][1:]), median_low(incoming[other][1:])):
            ends = min(one, other), max(one, other)
            paths[ends] = min(bandwidth, paths.get(ends, bandwidth))
    return paths


def _rounds(peers: Sequence[Peer], me: Peer) -> list[tuple[Peer, Peer]]:
    """For each round, the member to which `me` may send, and the one from which it may receive."""
    position = peers.index(me)
    return [(peers[(position + k) % len(peers)], peers[position - k]) for k in range(1, len(peers))]


def _rounded(value: float) -> float:
    """`value` with three significant digits. More would only lengthen the reports."""
    return float(f"{value:.3g}")


def _surveyed(links: Mapping[Peer, MemberLinks], machines: Mapping[Peer, str]) -> dict[tuple[str, str], Link]:
    """(sending machine, receiving machine) → their link, where a survey can be trusted."""
    are_shared = len({*machines.values()}) > 2
    surveyed: dict[tuple[str, str], Link] = {}
    for peer, own in links.items():
        for other, (latency_s, upload, download) in own.survey.items():
            if other in links and other != peer:
                surveyed[machines[peer], machines[other]] = Link(latency_s, upload)
                if not are_shared or BUSY * download >= links[other].near[peer][1]:
                    surveyed[machines[other], machines[peer]] = Link(latency_s, download)
    return surveyed


async def survey(world: World, pings: Pings, peers: Sequence[Peer]) -> Survey:
    """Measure the unknown links of `peers` while they train, unless they are so many that their uplinks are full."""
    unknown = [peer for peer in peers if math.isinf(world.link(peer).bandwidth_bytes_per_s)]
    if len(unknown) >= SMALL_GROUP:
        return {}
    unresponsive = await pings.unresponsive(dict.fromkeys(unknown, SURVEY_ECHO_S))
    responsive = [peer for peer in unknown if peer not in unresponsive]
    links = {}
    for peer in responsive:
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
