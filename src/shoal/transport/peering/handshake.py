"""The handshake that precedes all frames, on the first stream of a connection.

    client   magic "SHLP" · instance (8) · connections accepted (uint32) · length (uint32) · greeting
    server   verdict (1) · instance (8) · connection number (uint32) · length (uint32) ·
             observed endpoint of the client (64) · greeting
    client   "+" · observed endpoint of the server (64) · number of further streams (1), with a byte on each

Observed endpoints tell a peer its address after NAT. The counters let both sides choose the same connection when they
dial each other simultaneously: see `Calls`.
"""

from __future__ import annotations

import secrets
import struct
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from shoal.core.world import Peer
from shoal.transport.peering._protocol import GREETING_BYTES
from shoal.transport.peering.striping import MOST_STRANDS

_MAGIC = b"SHLP"
_HELLO, _ANSWER = struct.Struct("!4s8sII"), struct.Struct("!c8sII")
_PLACE_BYTES = 64
ADMITTED, REFUSED, CROSSED = b"+", b"-", b"x"


class NoPeer(Exception):
    """The remote end is not a Shoal peer, or was refused."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Hello:
    """The client's message. `instance` is random per process; `answered` counts the connections that the client has
    accepted from the server."""

    instance: bytes
    answered: int
    greeting: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class Answer:
    """The server's reply. In a refusal, `greeting` is the reason. `seen` is the client's observed endpoint."""

    verdict: bytes
    instance: bytes = bytes(8)
    number: int = 0
    seen: str = ""
    greeting: bytes = b""


async def say(stream: Any, hello: Hello) -> None:
    head = _HELLO.pack(_MAGIC, hello.instance, hello.answered, len(hello.greeting))
    await stream.write_all(head + hello.greeting)


async def hear(stream: Any) -> Hello:
    """Raises:
    NoPeer: the message is malformed.
    """
    magic, instance, answered, length = _HELLO.unpack(await stream.read_exact(_HELLO.size))
    if magic != _MAGIC or length > GREETING_BYTES:
        raise NoPeer("it is not a Shoal peer")
    return Hello(instance=instance, answered=answered, greeting=await _rest(stream, length))


async def answer(stream: Any, it: Answer) -> None:
    rest = _place(it.seen) + it.greeting
    await stream.write_all(_ANSWER.pack(it.verdict, it.instance, it.number, len(rest)) + rest)


async def hear_answer(stream: Any) -> Answer:
    """Raises:
    NoPeer: the reply is malformed.
    """
    verdict, instance, number, length = _ANSWER.unpack(await stream.read_exact(_ANSWER.size))
    if verdict not in (ADMITTED, REFUSED, CROSSED) or not _PLACE_BYTES <= length <= GREETING_BYTES + _PLACE_BYTES:
        raise NoPeer("the remote end is not a Shoal peer")
    rest = await _rest(stream, length)
    seen = _seen(rest[:_PLACE_BYTES])
    return Answer(verdict=verdict, instance=instance, number=number, seen=seen, greeting=rest[_PLACE_BYTES:])


async def agree(engine: Any, stream: Any, seen: str, strands: int) -> list[Any]:
    """Confirm that the client admits the server, then open and return the further streams."""
    await stream.write_all(ADMITTED + _place(seen) + bytes([strands]))
    opened = []
    for _ in range(strands):
        opened.append(await engine.open_bi())
        await opened[-1].send().write_all(ADMITTED)
    return opened


async def agreed(engine: Any, stream: Any) -> tuple[str, list[Any]]:
    """Read the client's confirmation. Returns the server's observed endpoint and the further streams.

    Raises:
        NoPeer: the confirmation is malformed.
    """
    told = await stream.read_exact(2 + _PLACE_BYTES)
    if told[:1] != ADMITTED or not 1 <= told[-1] <= MOST_STRANDS:
        raise NoPeer("it is not a Shoal peer")
    opened = []
    for _ in range(told[-1]):
        opened.append(await engine.accept_bi())
        await opened[-1].recv().read_exact(1)
    return _seen(told[1:-1]), opened


async def _rest(stream: Any, length: int) -> bytes:
    return await stream.read_exact(length) if length else b""


def _place(text: str) -> bytes:
    return text.encode()[:_PLACE_BYTES].ljust(_PLACE_BYTES)


def _seen(place: bytes) -> str:
    return place.decode("ascii", "replace").strip()


@dataclass(slots=True, kw_only=True)
class PeerStatus:
    """Identifies the current connection to a peer.

    Args:
        mine: whether this peer dialled it.
        number: its sequence number, as counted by the server.
    """

    mine: bool
    instance: bytes
    number: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Agreed:
    """A connection on which both sides have admitted each other.

    Args:
        engine: the iroh connection.
        urgent, bulk: its streams for urgent frames and for all others.
        seen: this peer's endpoint as observed by the other; empty if unknown.
    """

    peer: Peer
    key: bytes
    status: PeerStatus
    engine: Any
    urgent: Sequence[Any]
    bulk: Sequence[Any]
    seen: str


class Calls:
    """Chooses one connection when both peers have dialled.

    * Of two simultaneous attempts, the one from the smaller key wins.
    * A peer that dials again has lost the existing connection, so the new one replaces it, unless the peer dialled
      before it knew of that connection: then the attempts were simultaneous too.
    """

    def __init__(self, me: bytes) -> None:
        self.instance = secrets.token_bytes(8)
        self._me = me
        self._answered = Counter[bytes]()  # admitted connections per key
        self._said: set[bytes] = set()  # keys with an outgoing handshake in progress
        self._answering = Counter[bytes]()

    def hello(self, to: bytes, greeting: bytes) -> Hello | None:
        """The `Hello` for an outgoing connection; None while an incoming one from the same peer is being accepted."""
        if self._answering[to]:
            return None
        self._said.add(to)
        return Hello(instance=self.instance, answered=self._answered[to], greeting=greeting)

    def over(self, to: bytes) -> None:
        """Record the end of an outgoing attempt, successful or not."""
        self._said.discard(to)

    def crosses(self, key: bytes, hello: Hello, status: PeerStatus | None) -> bool:
        """Whether this incoming connection must yield to an outgoing one."""
        if status is not None and status.mine and hello.instance == status.instance:
            return hello.answered < status.number
        return key in self._said and self._me < key

    def begin(self, key: bytes) -> int:
        """Start accepting a connection and return its number. `end` must follow."""
        self._answering[key] += 1
        self._answered[key] += 1
        return self._answered[key]

    def end(self, key: bytes) -> None:
        self._answering[key] -= 1
