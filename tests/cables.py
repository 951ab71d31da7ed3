"""Links inside one process: no engine and no sockets. For tests of what is built on `Links`.

    cables = Cables()
    a, b = cables.links("a"), cables.links("b")

Frames are packed and unpacked as on a wire, so a peer never holds another's memory.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable

from shoal.core.world import Peer
from shoal.errors import PeerLost
from shoal.transport import Frame, OnFrame, OnLost
from shoal.transport.frame import PREFIX, blank, flat_bytes, lengths, pack
from shoal.transport.peering._protocol import OnMet, Way

Pair = frozenset[Peer]


class Cables:
    """A network that can be cut. A peer's address is its name."""

    def __init__(self) -> None:
        self._ends: dict[Peer, MemoryLinks] = {}
        self._cut = set[Pair]()
        self._joined: dict[Pair, set[Peer]] = {}  # and who has ended the connection, and wants to hear no more of it

    def links(self, me: Peer) -> MemoryLinks:
        """The links of a peer; a second call is a peer that has come back under the same name."""
        return MemoryLinks(me, self)

    def cut(self, one: Peer, other: Peer, why: str = "its connection broke") -> None:
        """End the connection between two peers, and let none come about until `heal`."""
        self._cut.add(Pair((one, other)))
        self.part(one, other, why)

    def heal(self, one: Peer, other: Peer) -> None:
        self._cut.discard(Pair((one, other)))
        self.join(one, other)

    # ------------------------------------------------------------------------------------ for `MemoryLinks`

    def plug(self, end: MemoryLinks) -> None:
        self._ends[end.me] = end
        for other in list(self._ends):
            self.join(end.me, other)

    def unplug(self, end: MemoryLinks) -> None:
        if self._ends.get(end.me) is end:
            for other in list(self._ends):
                self.part(end.me, other, "its connection closed", by=end.me)
            del self._ends[end.me]

    def join(self, one: Peer, other: Peer) -> None:
        """Connect two peers if one of them seeks the other and nothing is in the way."""
        pair, a, b = Pair((one, other)), self._ends.get(one), self._ends.get(other)
        if a is None or b is None or a is b or pair in self._cut or pair in self._joined:
            return
        if other in a.sought or one in b.sought:
            done = self._joined[pair] = set[Peer]()
            a.later(done, a.on_met, other)
            b.later(done, b.on_met, one)

    def part(self, one: Peer, other: Peer, why: str, *, by: Peer | None = None) -> None:
        """End a connection if there is one. `by` has done so, and is not told."""
        done = self._joined.pop(Pair((one, other)), None)
        if done is not None:
            done |= {by} if by else set()
            for here, there in ((one, other), (other, one)):
                self._ends[here].later(done, self._ends[here].on_lost, there, why)

    def carry(self, source: Peer, to: Peer, frame: Frame) -> None:
        """Bring a copy of `frame` to another peer.

        Raises:
            PeerLost: there is no connection.
        """
        done = self._joined.get(Pair((source, to)))
        if done is None:
            raise PeerLost(to, frame.tag.step, "is not connected")
        head, flat = pack(frame)
        header, payload = lengths(head[: PREFIX.size])
        copy = blank(head[PREFIX.size : PREFIX.size + header], payload)
        for into, part in zip(copy.body.tensors, flat, strict=True):
            flat_bytes(into).copy_(part)
        end = self._ends[to]
        end.bytes[source] += len(head) + payload
        end.later(done, end.on_frame, source, copy)

    def connected(self, one: Peer, other: Peer) -> bool:
        return Pair((one, other)) in self._joined


class MemoryLinks:
    """See `Links`. What is sent is taken at once, so nothing is ever queued."""

    on_frame: OnFrame
    on_lost: OnLost
    on_met: OnMet

    def __init__(self, me: Peer, cables: Cables) -> None:
        self.me, self.address, self.sought = me, me, set[Peer]()
        self.bytes = Counter[Peer]()
        self._cables = cables

    async def start(self, *, on_frame: OnFrame, on_lost: OnLost, on_met: OnMet) -> None:
        self.on_frame, self.on_lost, self.on_met = on_frame, on_lost, on_met
        self._loop = asyncio.get_running_loop()
        self._cables.plug(self)

    def seek(self, peer: Peer, address: str) -> None:
        self.sought.add(peer)
        self._cables.join(self.me, peer)

    def forget(self, peer: Peer) -> None:
        self.sought.discard(peer)
        self._cables.part(self.me, peer, "its connection closed", by=self.me)
        self._loop.call_soon(self._cables.join, self.me, peer)  # if the other still seeks me

    async def send(self, peer: Peer, frame: Frame, *, priority: int = 0) -> None:
        self._cables.carry(self.me, peer, frame)
        await asyncio.sleep(0)

    def told(self, peer: Peer) -> str:
        return ""

    def heard(self, peer: Peer) -> int:
        return self.bytes[peer]

    def way(self, peer: Peer) -> Way:
        if not self._cables.connected(self.me, peer):
            raise PeerLost(peer, 0, "is not connected")
        return Way(round_trip_s=0.0)

    async def close(self, grace: float) -> None:
        self.sought.clear()
        self._cables.unplug(self)

    def later(self, done: set[Peer], tell: Callable[..., None], *what: object) -> None:
        """Tell this peer's world, unless it has ended the connection meanwhile."""
        self._loop.call_soon(lambda: None if self.me in done else tell(*what))
