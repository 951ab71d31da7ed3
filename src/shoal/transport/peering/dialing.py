"""Dials peers: directly at first, then through a forwarding peer, and retries with exponential back-off."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any
from urllib.parse import urlsplit

from shoal.core.world import Peer
from shoal.transport.peering import handshake
from shoal.transport.peering._protocol import Door, Refused
from shoal.transport.peering.address import Address, joined, split
from shoal.transport.peering.connection import Connection
from shoal.transport.peering.engine import (
    BYE,
    PROTOCOL,
    hang_up,
    iroh,
    is_public_relay,
    on_public_relay,
    path,
    said,
    seen,
    target,
    with_fallbacks,
)
from shoal.transport.peering.forwarding import ADDED_DELAY_SECONDS, Forwarding
from shoal.transport.peering.handshake import CROSSED, REFUSED, Agreed, Calls, NoPeer, PeerStatus
from shoal.transport.peering.resolving import resolved
from shoal.transport.peering.striping import needed

CALL_SECONDS = 10.0
"""Time limit for one connection attempt."""
ALONE_SECONDS = 0.5
"""How long only the direct path is tried before other peers are asked to forward."""
NAMED_RELAY_SECONDS = 2.0
"""How long a peer is sought only at the public relay in its address, before the others are tried too."""
REFUSAL_SECONDS = 1.0
"""A public relay that has neither accepted nor refused a connection by then is dialled anyway."""
FIRST_PAUSE, LONGEST_PAUSE = 0.5, 10.0
"""Back-off between attempts, in seconds."""
STEADY_SECONDS = 10.0
"""A connection must last this long to reset the back-off."""
DIRECT_SECONDS = 4.0
"""How long a connection may look for a direct path before its handshake, which the other side awaits for 5 s."""
_LOOK_SECONDS = 0.05


class Unreached(Exception):
    """A connection attempt failed. `told` is the reason that the remote peer gave, if any."""

    told = ""


NOT_ADMITTED = "it does not let this peer in"
NO_DIRECT_PATH = "only a public relay reaches it, and that carries no model weights"


@dataclass(slots=True)
class Sought:
    """A peer to stay connected to.

    Args:
        news: set when a change makes an immediate attempt worthwhile.
        trouble: why the last attempt failed.
        told: the reason that the peer gave for its last refusal.
    """

    peer: Peer
    address: Address
    news: asyncio.Event = field(default_factory=asyncio.Event)
    trouble: str | None = None
    told: str = ""


class Dialer:
    """The dialling side of the handshake.

    Args:
        connected: looks up the connection to a peer.
        others: the current connections, lowest round-trip time first.
        agreed: called for each established connection.
        introductions_only: as for `Endpoint`.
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
        introductions_only: bool,
    ) -> None:
        self._introductions_only = introductions_only
        self._endpoint, self._door, self._calls, self._forwarding = endpoint, door, calls, forwarding
        self._connected, self._others, self._agreed = connected, others, agreed

    async def seek(self, it: Sought) -> None:
        """Keep `it` connected until cancelled."""
        loop, pause = asyncio.get_running_loop(), FIRST_PAUSE
        while True:
            began = loop.time()
            address = it.address
            try:
                await self._call(it)
                it.trouble, it.told = None, ""
            except Unreached as error:
                it.trouble, it.told = str(error), error.told
            if it.address != address:
                pause = FIRST_PAUSE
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
        """Make one attempt. Returns without a connection if the peer is dialling at the same moment.

        Raises:
            Unreached: the attempt failed.
        """
        engine, key = None, it.address.key
        if self._connected(it.peer) is not None:
            return
        try:
            async with asyncio.timeout(CALL_SECONDS):
                if (engine := await self._dial(it)) is None:
                    return
                if self._introductions_only:
                    await _leave_public_relay(engine)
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
            raise Unreached(f"the peer at that address is {verdict.peer!r}")
        taken = path(engine)
        added_s = 2 * ADDED_DELAY_SECONDS if taken and taken.remote_addr in self._forwarding.tunnels else 0.0
        strands = needed((engine.rtt() or 0) / 1000 - added_s)
        bulk = await handshake.agree(engine, stream.send(), seen(engine), strands)
        status = PeerStatus(mine=True, instance=answer.instance, number=answer.number)
        return Agreed(peer=peer, key=key, status=status, engine=engine, urgent=[stream], bulk=bulk, seen=answer.seen)

    async def _dial(self, it: Sought) -> Any | None:
        """Open a QUIC connection, directly or through another peer. While the direct attempt is pending, each newly
        connected peer is asked to forward, and a forwarder is preferred to a public relay.

        Returns None if `it` has connected meanwhile or changed its address.
        """
        loop, address = asyncio.get_running_loop(), it.address
        numeric = await resolved(address)
        if is_public_relay(address.relay) and (tunnel := await self._forwarding.find(address.key, self._others())):
            return await self._endpoint.connect(target(replace(numeric, relay=None), tunnel.place), PROTOCOL)
        direct = loop.create_task(self._connect(numeric))
        tasks = [direct]
        try:
            await asyncio.wait([direct], timeout=ALONE_SECONDS)
            while not _succeeded(direct):
                if self._connected(it.peer) is not None or it.address != address:
                    return None
                it.news.clear()
                if (tunnel := await self._forwarding.find(address.key, self._others())) is not None:
                    if not _succeeded(direct):
                        return await self._endpoint.connect(target(numeric, tunnel.place), PROTOCOL)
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

    async def _connect(self, address: Address) -> Any:
        """Open a QUIC connection without a tunnel. The peer may have moved to another public relay."""

        async def through(relay: str | None) -> Any:
            if relay is not None and is_public_relay(relay) and await _is_down(relay):
                relay = None
            return await self._endpoint.connect(target(replace(address, relay=relay)), PROTOCOL)

        def attempt(relay: str | None) -> asyncio.Task[Any]:
            return asyncio.create_task(through(relay))

        fallbacks = with_fallbacks([address.relay])[1:] if address.relay else ()
        attempts = [attempt(address.relay)]
        winner = None
        try:
            await asyncio.wait(attempts, timeout=NAMED_RELAY_SECONDS)
            if not _succeeded(attempts[0]):
                attempts += map(attempt, fallbacks)
            while (winner := next(filter(_succeeded, attempts), None)) is None:
                if not (pending := [task for task in attempts if not task.done()]):
                    return attempts[0].result()  # raises its error
                await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            return winner.result()
        finally:
            for task in attempts:
                task.cancel()
                if task is not winner and _succeeded(task):
                    hang_up(task.result(), BYE)


async def _is_down(relay: str) -> bool:
    """Whether connections to `relay` fail at once. Packets for such a relay hold up iroh's packets for all others."""
    url = urlsplit(relay)
    place = joined(url.hostname or "", url.port or (443 if url.scheme == "https" else 80))
    with suppress(TimeoutError):
        async with asyncio.timeout(REFUSAL_SECONDS):
            for numeric in (await resolved(Address(b"", (place,)))).places:
                with suppress(OSError):
                    _, writer = await asyncio.open_connection(*split(numeric))
                    writer.close()
                    return False
            return True
    return False


async def _leave_public_relay(engine: Any) -> None:
    for _ in range(round(DIRECT_SECONDS / _LOOK_SECONDS)):
        if not on_public_relay(engine):
            return
        await asyncio.sleep(_LOOK_SECONDS)
    raise Unreached(NO_DIRECT_PATH)


def _succeeded(task: asyncio.Task[Any]) -> bool:
    return task.done() and not task.cancelled() and task.exception() is None
