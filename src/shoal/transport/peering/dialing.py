"""Whoever is sought is called: where its address says, then through another peer; and again, with growing pauses."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from shoal.core.world import Peer
from shoal.transport.peering import handshake
from shoal.transport.peering._protocol import Door, Refused
from shoal.transport.peering.address import Address
from shoal.transport.peering.connection import Connection
from shoal.transport.peering.engine import BYE, PROTOCOL, hang_up, iroh, said, seen, target
from shoal.transport.peering.forwarding import Forwarding
from shoal.transport.peering.handshake import CROSSED, REFUSED, Agreed, Calls, NoPeer, PeerStatus
from shoal.transport.peering.striping import needed

CALL_SECONDS = 10.0
"""A call that nobody answers by then is given up, and made again later."""
ALONE_SECONDS = 0.5
"""So long a peer is called only where its address says; then others are asked to forward."""
FIRST_PAUSE, LONGEST_PAUSE = 0.5, 10.0
"""Seconds between calls of a peer that is not reached."""
STEADY_SECONDS = 10.0
"""A connection that lasted less was none: the pauses grow on."""


class Unreached(Exception):
    """A call has led to no connection, for this reason; `told` is in the words of who has answered."""

    told = ""


NOT_ADMITTED = "it does not let this peer in"


@dataclass(slots=True)
class Sought:
    """A peer that is to be connected.

    Args:
        news: something has changed, so that it is worth calling at once.
        trouble: why the last call led nowhere.
        told: the same in the words of who did not let me in.
    """

    peer: Peer
    address: Address
    news: asyncio.Event = field(default_factory=asyncio.Event)
    trouble: str | None = None
    told: str = ""


class Calling:
    """Args:
    connected: the connection of who is called so, if there is one.
    others: those to whom I am connected, the nearest first.
    agreed: told of each one who has answered, and whom the door lets in.
    """

    def __init__(
        self,
        endpoint: Any,
        door: Door,
        calls: Calls,
        forwarding: Forwarding,
        *,
        connected: Callable[[Peer], Connection | None],
        others: Callable[[], Sequence[Connection]],
        agreed: Callable[[Agreed], None],
    ) -> None:
        self._endpoint, self._door, self._calls, self._forwarding = endpoint, door, calls, forwarding
        self._connected, self._others, self._agreed = connected, others, agreed

    async def seek(self, it: Sought) -> None:
        """See that `it` is connected, until this is cancelled."""
        loop, pause = asyncio.get_running_loop(), FIRST_PAUSE
        while True:
            began = loop.time()
            try:
                await self._call(it)
                it.trouble, it.told = None, ""
            except Unreached as error:
                it.trouble, it.told = str(error), error.told
            while self._connected(it.peer) is not None:
                it.news.clear()
                await it.news.wait()
                if loop.time() - began > STEADY_SECONDS:
                    pause = FIRST_PAUSE
            it.news.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(pause):
                    await it.news.wait()
            pause = min(2 * pause, LONGEST_PAUSE)

    async def _call(self, it: Sought) -> None:
        """Call once. Returns without a connection if the other calls at the same moment.

        Raises:
            Unreached: says why.
        """
        engine, key = None, it.address.key
        if self._connected(it.peer) is not None:
            return
        try:
            async with asyncio.timeout(CALL_SECONDS):
                if (engine := await self._dial(it)) is None:
                    return
                hello = self._calls.hello(key, self._door.greeting(key))
                if hello is None or self._connected(it.peer) is not None:
                    return
                agreed = await self._greet(it.peer, key, engine, hello)
            if agreed is not None:
                engine = None
                self._agreed(agreed)
        except TimeoutError:
            raise Unreached(f"no answer within {CALL_SECONDS:g} s") from None
        except NoPeer as error:
            raise Unreached(str(error)) from None
        except iroh().IrohError as error:
            raise Unreached(said(error)) from None
        finally:
            self._calls.over(key)
            if engine is not None:
                hang_up(engine, BYE)

    async def _greet(self, peer: Peer, key: bytes, engine: Any, hello: handshake.Hello) -> Agreed | None:
        stream = await engine.open_bi()
        await handshake.say(stream.send(), hello)
        answer = await handshake.hear_answer(stream.recv())
        if answer.verdict == CROSSED:
            return None
        if answer.verdict == REFUSED:
            told = answer.greeting.decode(errors="replace")
            refusal = Unreached(f"{NOT_ADMITTED}{f': {told}' if told else ''}")
            refusal.told = told
            raise refusal
        verdict = self._door.admit(key, answer.greeting)
        if isinstance(verdict, Refused):
            raise Unreached(f"it was not let in: {verdict.why}")
        if verdict.peer != peer:
            raise Unreached(f"who answers there is {verdict.peer!r}")
        strands = needed((engine.rtt() or 0) / 1000)
        bulk = await handshake.agree(engine, stream.send(), seen(engine), strands)
        standing = PeerStatus(mine=True, instance=answer.instance, number=answer.number)
        return Agreed(
            peer=peer, key=key, standing=standing, engine=engine, urgent=[stream], bulk=bulk, seen=answer.seen
        )

    async def _dial(self, it: Sought) -> Any | None:
        """A connection of the engine with `it`, directly or through another peer. While the direct call is unanswered,
        each peer that connects is asked to forward. None: `it` has called meanwhile, or has another address now."""
        loop, address = asyncio.get_running_loop(), it.address
        direct = loop.create_task(self._endpoint.connect(target(address), PROTOCOL))
        tasks = [direct]
        try:
            await asyncio.wait([direct], timeout=ALONE_SECONDS)
            while not _succeeded(direct):
                if self._connected(it.peer) is not None or it.address != address:
                    return None
                it.news.clear()
                if (tunnel := await self._forwarding.find(address.key, self._others())) is not None:
                    if not _succeeded(direct):
                        return await self._endpoint.connect(target(address, tunnel.place), PROTOCOL)
                    tunnel.close()
                if direct.done():
                    break
                tasks.append(news := loop.create_task(it.news.wait()))
                await asyncio.wait([direct, news], return_when=asyncio.FIRST_COMPLETED)
            return await direct
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)


def _succeeded(task: asyncio.Task[Any]) -> bool:
    return task.done() and not task.cancelled() and task.exception() is None
