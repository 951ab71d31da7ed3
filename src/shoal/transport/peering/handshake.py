"""What two peers say to each other before any frame, on the first stream of a connection.

    caller   magic "SHLP" · instance (8) · calls answered (uint32) · bytes that follow (uint32) · its greeting
    called   verdict (1) · instance (8) · number of the call (uint32) · bytes that follow (uint32) ·
             where it sees the caller (64) · its greeting
    caller   "+" · where it sees the called one (64) · how many more streams it opens (1), with a byte on each

Where one is seen from outside is what a home router has made of one's own place. The numbers let both sides agree on
one connection when two calls cross: see `Calls`.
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
    """Who speaks there is no peer of Shoal."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Hello:
    """What a caller says. `instance` is drawn anew by each process; `answered` counts the calls of whom it calls that
    it has answered."""

    instance: bytes
    answered: int
    greeting: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class Answer:
    """What is said to a caller. `greeting` of a refusal is its reason; `seen` is where the caller was seen."""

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
    NoPeer: these are no words of a peer.
    """
    magic, instance, answered, length = _HELLO.unpack(await stream.read_exact(_HELLO.size))
    if magic != _MAGIC or length > GREETING_BYTES:
        raise NoPeer("it is no peer of Shoal")
    return Hello(instance=instance, answered=answered, greeting=await _rest(stream, length))


async def answer(stream: Any, it: Answer) -> None:
    rest = _place(it.seen) + it.greeting
    await stream.write_all(_ANSWER.pack(it.verdict, it.instance, it.number, len(rest)) + rest)


async def hear_answer(stream: Any) -> Answer:
    """Raises:
    NoPeer: this is no answer of a peer.
    """
    verdict, instance, number, length = _ANSWER.unpack(await stream.read_exact(_ANSWER.size))
    if verdict not in (ADMITTED, REFUSED, CROSSED) or not _PLACE_BYTES <= length <= GREETING_BYTES + _PLACE_BYTES:
        raise NoPeer("who answers there is no peer of Shoal")
    rest = await _rest(stream, length)
    seen = _seen(rest[:_PLACE_BYTES])
    return Answer(verdict=verdict, instance=instance, number=number, seen=seen, greeting=rest[_PLACE_BYTES:])


async def agree(engine: Any, stream: Any, seen: str, strands: int) -> list[Any]:
    """I let the called one in, too; returns the further streams."""
    await stream.write_all(ADMITTED + _place(seen) + bytes([strands]))
    opened = []
    for _ in range(strands):
        opened.append(await engine.open_bi())
        await opened[-1].send().write_all(ADMITTED)
    return opened


async def agreed(engine: Any, stream: Any) -> tuple[str, list[Any]]:
    """The caller has let me in, too; returns where it sees me, and the further streams.

    Raises:
        NoPeer: it has not.
    """
    told = await stream.read_exact(2 + _PLACE_BYTES)
    if told[:1] != ADMITTED or not 1 <= told[-1] <= MOST_STRANDS:
        raise NoPeer("it is no peer of Shoal")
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
    """The connection that stands between me and the holder of a key.

    Args:
        mine: I have called.
        number: of the call, as the called one counts.
    """

    mine: bool
    instance: bytes
    number: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Agreed:
    """Both sides have let each other in.

    Args:
        engine: the engine's connection.
        urgent, bulk: streams of it, for what is urgent and for the rest.
        seen: where the other sees me; empty if that says nothing.
    """

    peer: Peer
    key: bytes
    standing: PeerStatus
    engine: Any
    urgent: Sequence[Any]
    bulk: Sequence[Any]
    seen: str


class Calls:
    """Decides which connection counts where both peers have called.

    * Of two calls that cross, that of the smaller key counts.
    * Who calls again has lost the connection that stands: the new one takes its place. It has not if it called before
      it heard of that connection: then the calls have crossed, too.
    """

    def __init__(self, me: bytes) -> None:
        self.instance = secrets.token_bytes(8)
        self._me = me
        self._answered = Counter[bytes]()  # of those who were let in
        self._said: set[bytes] = set()  # whom I have called, and they know it or will
        self._answering = Counter[bytes]()

    def hello(self, to: bytes, greeting: bytes) -> Hello | None:
        """What I say when a call has come through; None if I am just answering the other's."""
        if self._answering[to]:
            return None
        self._said.add(to)
        return Hello(instance=self.instance, answered=self._answered[to], greeting=greeting)

    def over(self, to: bytes) -> None:
        """My call has ended in one way or another."""
        self._said.discard(to)

    def crosses(self, key: bytes, hello: Hello, standing: PeerStatus | None) -> bool:
        """Whether this call must give way to mine."""
        if standing is not None and standing.mine and hello.instance == standing.instance:
            return hello.answered < standing.number
        return key in self._said and self._me < key

    def begin(self, key: bytes) -> int:
        """I answer a call; returns its number. `end` follows."""
        self._answering[key] += 1
        self._answered[key] += 1
        return self._answered[key]

    def end(self, key: bytes) -> None:
        self._answering[key] -= 1
