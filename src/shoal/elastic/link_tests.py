"""Short tests during training of whether a member's link has stalled, or has become slower or faster."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial

from shoal.core.world import Peer, World
from shoal.elastic.known_links import KnownLinks
from shoal.elastic.pings import CONTROL_BYTES, LARGEST_REPLY_BYTES
from shoal.elastic.reports import UNMEASURED_LINK
from shoal.errors import Late, PeerLost

PING_S = 0.1
MAX_PING_BYTES = 1 << 18
"""A test burst is sized to take `PING_S`, but has at most `MAX_PING_BYTES`."""
LONG_PING_S = 0.4
"""The duration of a burst that tests for a faster link. A shorter one would be lost in the jitter."""
CHANGED = 2.0
"""A link has changed if a burst's time differs from the expected one by this factor."""
PATH_CHANGED = 3.0
"""That factor for a slow path. It was timed beside the rounds that had queued up on it, perhaps at half its speed."""
LATE = 1.1
WATCHED_STEPS = 4
LATE_STEPS = 3
"""All links are tested if `LATE_STEPS` of the `WATCHED_STEPS` steps have waited, and taken `LATE` times their
forecast."""
SWEEP_SHARE = 0.02
MAX_SWEEP_BACKOFF = 16
"""Such tests take at most this share of an uplink. It halves with each of an epoch's tests, down by this factor."""


class LastingDelay:
    """Decides when a member tests all its links, in one epoch.

    Streamed deltas absorb the delay of a slow path for many steps, so that each is only a little slower than the last,
    and none is overdue.

    Args:
        step_s: the forecast for a step.
        links: the number of links to test.
    """

    def __init__(self, step_s: float, links: int) -> None:
        self._step_s = step_s
        self._pause_s = links * PING_S / SWEEP_SHARE
        self._late = deque[bool](maxlen=WATCHED_STEPS)
        self._backoff = 1
        self._due_at = 0.0

    def record_step(self, seconds: float, waiting_s: float) -> None:
        self._late.append(seconds > LATE * self._step_s and waiting_s > (LATE - 1) * self._step_s)

    def begins_test(self, now: float) -> bool:
        """Whether the links are to be tested now."""
        if sum(self._late) < LATE_STEPS or now < self._due_at:
            return False
        self._due_at = now + self._backoff * self._pause_s
        self._backoff = min(MAX_SWEEP_BACKOFF, 2 * self._backoff)
        return True


class LinkTests:
    """Compares links with what the last decision has assumed."""

    def __init__(self, world: World, links: KnownLinks) -> None:
        self._world = world
        self._pings = links.pings
        self._suspects = links.suspects
        self._tested = 0
        """The number of bursts that links have passed in time."""
        self.near: Mapping[Peer, tuple[float, float]] = {}
        """This member's `MemberLinks.near`."""
        self.inbound: Mapping[Peer, tuple[float, float]] = {}
        """Peer → the latency and the bandwidth of its link to this member."""
        self.was_slow = False
        """Whether a link has answered late in `first_stalled`. The monitor resets it."""

    def seconds(self, peer: Peer, nbytes: float) -> float:
        """The expected time of a round trip that carries `nbytes`."""
        latency_s, bandwidth = self.near.get(peer, UNMEASURED_LINK)
        return 2 * latency_s + nbytes / bandwidth

    def echo_s(self, peer: Peer) -> float:
        """The longest that an echo should take on an idle link."""
        return max(self.seconds(peer, 0) + PING_S, self.seconds(peer, 2 * CONTROL_BYTES))

    def next_peers(self, peers: Sequence[Peer], most: int) -> tuple[Peer, ...]:
        """The `most` of `peers` to test next: those that were slow, and then the others in turn."""
        first = self._tested % len(peers) if len(peers) > most else 0
        in_turn = [*peers[first:], *peers[:first]]
        return tuple(sorted(in_turn, key=lambda peer: peer not in self._suspects)[:most])

    async def first_stalled(
        self, peers: Sequence[Peer], *, within: float, queued_bytes: float, flows: int
    ) -> Peer | None:
        """Send a burst to each of `peers` in turn, until one is `within` seconds late, even behind `queued_bytes`.
        It may get only its share of an uplink that carries `flows` transfers."""
        for peer in peers:
            nbytes = _burst_bytes(self.near[peer])
            deadline_s = self.seconds(peer, flows * nbytes + queued_bytes) + within
            try:
                seconds = await self._pings.round_trip_s(peer, nbytes, within=deadline_s)
            except Late:
                return peer
            except PeerLost:  # the roster reports it, unless the peer has only finished
                continue
            if seconds > _late_s(self.near[peer], flows):
                self.was_slow = True
                self._suspects.add(peer)
            else:
                self._record_pass(peer)
        return None

    async def first_slow(self, peers: Sequence[Peer], *, within: float, flows: int, is_inbound: bool) -> Peer | None:
        """Test the links to `peers` in turn, or those from them, until one is slow twice in a row. Once may be a pause
        of that peer, so it gets `within` seconds to answer an echo in between. The second burst only rules that out,
        and is given up sooner."""
        for peer in peers:
            with suppress(PeerLost):
                if await self._is_slow(peer, flows, is_inbound=is_inbound):
                    await self._pings.unresponsive({peer: within})
                    if await self._is_slow(peer, max(1, flows // 2), is_inbound=is_inbound):
                        return peer
        return None

    async def _is_slow(self, peer: Peer, flows: int, *, is_inbound: bool) -> bool:
        """Time a burst, and give it up once it is late. The slower a path is, the longer it would take to say so."""
        link = (self.inbound if is_inbound else self.near)[peer]
        nbytes = _burst_bytes(link)
        ping = partial(self._pings.round_trip_s, peer, within=_late_s(link, flows))
        try:
            await (ping(0, reply_bytes=nbytes) if is_inbound else ping(nbytes))
        except Late:
            self._suspects.add(peer)
            return True
        self._record_pass(peer)
        return False

    def _record_pass(self, peer: Peer) -> None:
        self._tested += 1
        self._suspects.discard(peer)

    async def is_faster(self, peer: Peer, *, is_slow_path: bool) -> bool:
        """Whether either direction of the link to `peer` is clearly faster than it was."""
        ping = partial(self._pings.round_trip_s, peer, within=self.echo_s(peer) + CHANGED * LONG_PING_S)
        factor = PATH_CHANGED if is_slow_path else CHANGED
        with suppress(Late, PeerLost):
            empty_s = min(await ping(0), self.echo_s(peer))  # one that was held up would make any burst seem quick
            for is_inbound, (_, bandwidth) in enumerate((self.near[peer], self.inbound[peer])):
                nbytes = min(LARGEST_REPLY_BYTES, int(LONG_PING_S * bandwidth))
                if nbytes / bandwidth < PING_S:
                    continue
                seconds = await (ping(0, reply_bytes=nbytes) if is_inbound else ping(nbytes))
                if factor * (seconds - empty_s) < nbytes / bandwidth:
                    return True
        return False

    async def await_recovery(self, peer: Peer, *, within: float, patience: float, pause_s: float) -> None:
        """Wait until an echo of `peer` is as quick as it was, but at most for the time of `patience` echoes."""
        world = self._world
        began = world.now()
        while True:
            seconds = within
            with suppress(Late, PeerLost):
                seconds = await self._pings.echo_s(peer, within=within)
            if seconds < self.echo_s(peer) + PING_S or world.now() - began > patience * seconds:
                return
            await world.sleep(min(seconds, pause_s))


def _burst_bytes(link: tuple[float, float]) -> int:
    _, bandwidth = link
    return max(1, min(MAX_PING_BYTES, int(PING_S * bandwidth)))


def _late_s(link: tuple[float, float], flows: int) -> float:
    """The time after which a burst is late, if its sender's uplink carries `flows` transfers."""
    latency_s, bandwidth = link
    return CHANGED * (2 * latency_s + flows * _burst_bytes(link) / bandwidth) + PING_S / 2
