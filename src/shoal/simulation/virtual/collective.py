"""Analytic collectives: the ring all-reduce's exact result and its duration, without its 2(n-1)n messages.

When the last peer has joined, the sum is computed with the ring's order of additions, and each peer's completion time
with the recursion in `shoal.simulation.virtual.ring_time`, which also approximates competing traffic. Without such
traffic the time equals that of the real messages, unless links of the ring share a resource: they are then assumed to
share it all the time. Jitter is ignored: links have their mean latency.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache, partial

import numpy as np
import torch
from torch import Tensor

from shoal.core.world import Peer, Tag
from shoal.errors import BadMessage, Late, PeerLost, Race
from shoal.simulation.virtual.clock import VirtualLoop, tell
from shoal.simulation.virtual.delivery import Address, Delivery, version
from shoal.simulation.virtual.ring_time import RingTraffic, Vector, ring_alone, ring_bytes, ring_times
from shoal.utils.trace import Span
from shoal.worlds.ring import chunk_nbytes, position, ring_sum

_RINGS_KEPT = 256  # a bounded cache, since groups may change at every step


@dataclass(slots=True, eq=False)
class _Member:
    """One peer in a collective, from joining to its result. `version` is that of `x` when it joined."""

    address: Address
    x: Tensor
    nbytes: int
    joined: float
    done: asyncio.Future[None]
    version: int

    def brings(self) -> tuple[int, torch.dtype, int]:
        """The properties that must match across all members."""
        return self.x.numel(), self.x.dtype, self.nbytes


class Collectives:
    """All collectives of a run."""

    def __init__(self, loop: VirtualLoop, post: Delivery, *, numeric: bool, deadline: float) -> None:
        self.loop, self.post, self.numeric = loop, post, numeric
        self._deadline = deadline
        self._open: dict[Tag, list[_Collective]] = {}  # by tag; disjoint groups may use the same one
        self.ring = lru_cache(_RINGS_KEPT)(partial(ring_alone, post.network.cluster))
        """The ring over these peers when nothing else uses the network."""
        self._together = lru_cache(_RINGS_KEPT)(self._times_together)

    async def reduce(self, address: Address, x: Tensor, peers: Sequence[Peer], tag: Tag, nbytes: int) -> None:
        """Replace `x` by its sum over `peers`, in place.

        Raises:
            PeerLost, Late, BadMessage, Race: as the ring of messages would.
        """
        me = address.peer
        gone = address.inbox.first_lost(peers)
        if gone is not None:
            raise PeerLost(gone, tag.step, address.inbox.lost(gone) or "")
        collective = self._find(me, peers, tag)
        member = _Member(address, x, nbytes, self.loop.time(), self.loop.create_future(), version(x))
        collective.join(me, member)
        try:
            await member.done
        finally:
            collective.leave()

    def lose(self, peer: Peer, by: Sequence[Peer], why: str) -> None:
        """Fail the collectives that still need `peer`, for the peers in `by`, which have detected its failure."""
        for collective in [c for collectives in self._open.values() for c in collectives]:
            if collective.needs(peer):
                for each in by:
                    collective.fail(each, PeerLost(peer, collective.tag.step, why))

    def waiting(self, peer: Peer) -> list[str]:
        """Describe the collectives in which `peer` is waiting."""
        pending = [c for collectives in self._open.values() for c in collectives]
        return [str(c) for c in pending if c.holds(peer)]

    def _find(self, me: Peer, peers: Sequence[Peer], tag: Tag) -> _Collective:
        """The collective that `me` joins: the open one of this tag and these peers, or a new one.

        Raises:
            ValueError: `me` is not among `peers`, or one is named twice.
        """
        for collective in self._open.get(tag, ()):
            if collective.takes(me, peers):
                return collective
        position(peers, me)
        fresh = _Collective(self, tuple(peers), tag, self._deadline)
        self._open.setdefault(tag, []).append(fresh)
        return fresh

    def forget(self, collective: _Collective) -> None:
        """Remove a finished collective."""
        same_tag = self._open[collective.tag]
        same_tag.remove(collective)
        if not same_tag:
            del self._open[collective.tag]

    def times(self, peers: tuple[Peer, ...], costs: Vector, joined: Vector) -> tuple[Vector, Vector]:
        """`ring_times` for join times relative to now; cached for peers that all join at once."""
        return ring_times(self.ring(peers), costs, joined) if joined.any() else self._together(peers, costs.tobytes())

    def _times_together(self, peers: tuple[Peer, ...], costs: bytes) -> tuple[Vector, Vector]:
        return ring_times(self.ring(peers), np.frombuffer(costs), np.zeros(len(peers)))


class _Collective:
    """One sum over one group of peers."""

    def __init__(self, run: Collectives, peers: tuple[Peer, ...], tag: Tag, deadline: float) -> None:
        self.peers, self.tag = peers, tag
        self._run, self._deadline = run, deadline
        self._place = {peer: r for r, peer in enumerate(peers)}
        self._members: dict[int, _Member] = {}
        self._inside = 0  # members that wait
        self._timer = run.loop.call_idle(deadline, self._late)
        self._traffic: RingTraffic | None = None
        self._sum: Tensor | None = None
        self._sent = np.zeros(0)

    def __str__(self) -> str:
        part = f" {self.tag.part}" if self.tag.part else ""
        missing = [peer for peer, r in self._place.items() if r not in self._members]
        return f"the collective {self.tag.kind!r}{part} of step {self.tag.step}, which {missing} did not join"

    def takes(self, peer: Peer, peers: Sequence[Peer]) -> bool:
        """Whether `peer`, calling with the group `peers`, belongs in this collective and has not joined yet."""
        r = self._place.get(peer)
        return r is not None and r not in self._members and self.peers == tuple(peers)

    def needs(self, peer: Peer) -> bool:
        """Whether the others still depend on `peer`. A peer that has the sum has sent all that they need."""
        if peer not in self._place:
            return False
        member = self._members.get(self._place[peer])
        return (
            member is None or not member.done.done() or member.done.cancelled() or member.done.exception() is not None
        )

    def holds(self, peer: Peer) -> bool:
        """Whether `peer` has joined and is waiting for the sum."""
        r = self._place.get(peer)
        return r in self._members and not self._members[r].done.done()

    def join(self, peer: Peer, member: _Member) -> None:
        self._members[self._place[peer]] = member
        self._inside += 1
        if len(self._members) == len(self.peers):
            members = [self._members[r] for r in range(len(self.peers))]
            if not any(member.done.done() for member in members):  # else it can never complete; they will notice
                self._launch(members)

    def leave(self) -> None:
        """Record that a member has stopped waiting, for whatever reason."""
        self._inside -= 1
        if self._inside == 0:
            self._timer.cancel()
            if self._traffic is not None:
                self._traffic.stop()
            self._traffic = self._sum = None  # they refer to each other: do not leave tensors to the garbage collector
            self._members.clear()
            self._run.forget(self)

    def fail(self, peer: Peer, error: Exception) -> None:
        """Raise `error` in `peer`, if it has joined."""
        member = self._members.get(self._place.get(peer, -1))
        if member is not None:
            tell(member.done, error=error)

    def _late(self) -> None:
        missing = next(peer for peer, r in self._place.items() if r not in self._members)
        why = f"did not join the collective {self.tag.kind!r} within {self._deadline:g} s"
        for member in self._members.values():
            tell(member.done, error=Late(missing, self.tag.step, why))

    def _launch(self, members: list[_Member]) -> None:
        """Compute the sum and the completion times, once all have joined."""
        self._timer.cancel()
        first, n, now = members[0], len(members), self._run.loop.time()
        brought = first.brings()
        for r, member in enumerate(members):
            if member.brings() != brought:
                self._refuse(members, r)
                return
        self._sum = ring_sum([member.x for member in members]) if self._run.numeric else None
        costs = np.array(chunk_nbytes(first.x.numel(), n, first.nbytes), dtype=np.float64)
        self._sent = ring_bytes(costs)
        times, sent = self._run.times(self.peers, costs, np.array([member.joined for member in members]) - now)
        ring = self._run.ring(self.peers)
        self._traffic = RingTraffic(self._run.loop, self._run.post, self.peers, ring, costs, times, sent, self._arrive)

    def _refuse(self, members: list[_Member], r: int) -> None:
        """Fail all members because the tensor of rank `r` does not match that of rank 0."""
        (numel, dtype, nbytes), (numel_0, dtype_0, nbytes_0) = members[r].brings(), members[0].brings()
        is_, should = f"{numel} x {dtype} in {nbytes} bytes", f"{numel_0} x {dtype_0} in {nbytes_0} bytes"
        problem = f"{self.tag.kind}{self.tag.part}: brought {is_}, {self.peers[0]!r} {should}"
        for member in members:
            tell(member.done, error=BadMessage(self.peers[r], self.tag.step, problem))

    def _arrive(self, r: int) -> None:
        """Complete the collective for rank `r`."""
        member, now = self._members[r], self._run.loop.time()
        address, nbytes = member.address, int(self._sent[r])
        address.sent_bytes += nbytes
        address.received_bytes += int(self._sent[r - 1])
        args = {
            "to": self.peers[(r + 1) % len(self.peers)],
            "bytes": nbytes,
            **self.tag.span_arguments,
            "ring": len(self.peers),
        }
        address.trace.span(Span(address.peer, "send", self.tag.kind, member.joined, now, args))
        awake = address.sleep.awake(now)
        if awake > now:
            self._run.loop.at(awake, self._hand_over, member)
        else:
            self._hand_over(member)

    def _hand_over(self, member: _Member) -> None:
        if member.done.done():
            return
        if version(member.x) != member.version:
            kind, step = self.tag.kind, self.tag.step
            text = f"{member.address.peer!r} wrote to a tensor during the collective {kind!r} of step {step} over it"
            tell(member.done, error=Race(text))
            return
        if self._sum is not None:
            member.x.detach().copy_(self._sum.reshape(member.x.shape))
        member.done.set_result(None)
