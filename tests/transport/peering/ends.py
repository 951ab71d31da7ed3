"""Endpoints on this machine, for tests; and a peer that misbehaves on the engine's own streams."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from shoal.core.world import Peer, Tag, dense
from shoal.transport import Frame
from shoal.transport.peering import Admitted, Refused, engine, handshake
from shoal.transport.peering.address import Address
from shoal.transport.peering.endpoint import Endpoint

PATIENCE = 60.0
WORD = b"open sesame"


def run[T](test: Coroutine[Any, Any, T]) -> T:
    """Run a test with a bound on its time."""

    async def bounded() -> T:
        async with asyncio.timeout(PATIENCE):
            return await test

    return asyncio.run(bounded())


async def until[T](found: Callable[[], T]) -> T:
    """What `found` finds, once that is something."""
    while True:
        if it := found():
            return it
        await asyncio.sleep(0.01)


def secret(name: Peer) -> bytes:
    return name.encode().ljust(32, b".")


def key(name: Peer) -> bytes:
    return engine.iroh().SecretKey.from_bytes(secret(name)).public().to_bytes()


class Word:
    """A door for whoever knows the word, and whose key is one of `names`."""

    def __init__(self, *names: Peer) -> None:
        self._names = {key(name): name for name in names}

    def greeting(self, to: bytes) -> bytes:
        return WORD

    def admit(self, key: bytes, said: bytes) -> Admitted | Refused:
        if said != WORD:
            return Refused("does not know the word")
        if key not in self._names:
            return Refused("is not expected", told="ask the host")
        return Admitted(self._names[key])


@dataclass
class End:
    """One peer's links, with what has reached it."""

    links: Endpoint
    notes: list[str]
    frames: asyncio.Queue[tuple[Peer, Frame]] = field(default_factory=asyncio.Queue)
    told: asyncio.Queue[tuple[str, Peer, str]] = field(default_factory=asyncio.Queue)

    async def start(self) -> None:
        await self.links.start(
            on_frame=lambda peer, frame: self.frames.put_nowait((peer, frame)),
            on_lost=lambda peer, why: self.told.put_nowait(("lost", peer, why)),
            on_met=lambda peer: self.told.put_nowait(("met", peer, "")),
        )

    async def send(self, to: Peer, *tensors: Tensor, step: int = 0, priority: int = 0) -> None:
        await self.links.send(to, Frame(Tag("x", step), dense(*tensors)), priority=priority)


async def begin(me: Peer, *names: Peer, listen: str = "127.0.0.1:0", **options: Any) -> End:
    """An end that lets all `names` in."""
    notes = list[str]()
    end = End(Endpoint(me, secret(me), Word(*names), listen=listen, note=notes.append, **options), notes)
    await end.start()
    return end


@asynccontextmanager
async def ends(
    *names: Peer, meet: bool = True, known: Sequence[Peer] = (), **options: Any
) -> AsyncIterator[dict[Peer, End]]:
    """Peers that let one another in, and seek one another if they are to `meet`.

    Args:
        known: who else is let in.
    """
    made = {name: await begin(name, *names, *known, **options) for name in names}
    try:
        if meet:
            for name, end in made.items():
                for other in names:
                    if other != name:
                        end.links.seek(other, made[other].links.address)
            for name, end in made.items():
                assert sorted([await end.told.get() for _ in names[1:]]) == [
                    ("met", other, "") for other in sorted(names) if other != name
                ]
        yield made
    finally:
        await asyncio.gather(*(end.links.close(5.0) for end in made.values()))


@dataclass
class Rude:
    """A peer made by hand, which does what no endpoint would."""

    endpoint: Any
    connection: Any

    @classmethod
    @asynccontextmanager
    async def call(cls, name: Peer, to: End) -> AsyncIterator[Rude]:
        """Reach `to` without a word."""
        endpoint = await engine.bind(secret(name), "127.0.0.1:0", ())
        try:
            at = engine.target(Address.read(to.links.address))
            yield cls(endpoint, await endpoint.connect(at, engine.PROTOCOL))
        finally:
            await endpoint.close()

    async def ask(self, greeting: bytes) -> tuple[Any, handshake.Answer]:
        """Say something; returns the stream and the answer."""
        stream = await self.connection.open_bi()
        await handshake.say(stream.send(), handshake.Hello(instance=bytes(8), answered=0, greeting=greeting))
        return stream, await handshake.hear_answer(stream.recv())

    async def greet(self) -> tuple[Any, Any]:
        """Be let in; returns the streams, for what is urgent and for the rest."""
        stream, answer = await self.ask(WORD)
        assert answer.verdict == handshake.ADMITTED
        (bulk,) = await handshake.agree(self.connection, stream.send(), "", 1)
        return stream, bulk
