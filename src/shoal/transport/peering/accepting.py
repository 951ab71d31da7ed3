"""Accepts incoming connections. An unknown client costs few resources, learns nothing and is soon disconnected."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from shoal.core.world import Peer
from shoal.transport.peering import echo, handshake
from shoal.transport.peering._protocol import Admitted, Door, Refused
from shoal.transport.peering.connection import Connection
from shoal.transport.peering.engine import ECHO_PROTOCOL, SIDE_PROTOCOL, STRANGER, hang_up, iroh, path, seen
from shoal.transport.peering.handshake import (
    ADMITTED,
    CROSSED,
    REFUSED,
    Agreed,
    Answer,
    Calls,
    Hello,
    NoPeer,
    PeerStatus,
)

GREETING_SECONDS = 5.0
"""A client that has not been admitted by then is disconnected."""
STRANGER_BYTES = 256 * 1024
"""A client that sends more than this before its admission is disconnected."""
PENDING_CALLERS = 32
"""Concurrent handshakes; further clients are refused."""
READING_SECONDS = 1.0
"""Time for a refused client to read the reason and disconnect."""
IN_FLIGHT_SECONDS, SILENT_SECONDS = 1.0, 1.5
"""When a second process dials with a key that is connected: how long packets of a dead process may still arrive, and
the silence after which the first process counts as dead."""
TOLD_BYTES = 1000
_GLANCE_SECONDS = 0.05
_NOTE_SECONDS = 1.0


class RateLimitedLog:
    """Logs at most one line per second, so that unknown clients cannot flood the log."""

    def __init__(self, note: Callable[[str], None]) -> None:
        self._note, self._left_out, self._after = note, 0, 0.0

    def __call__(self, line: str) -> None:
        now = asyncio.get_running_loop().time()
        if now < self._after:
            self._left_out += 1
            return
        self._note(f"{line} (and {self._left_out} more callers)" if self._left_out else line)
        self._left_out, self._after = 0, now + _NOTE_SECONDS


class Acceptor:
    """The accepting side of the handshake.

    Args:
        connected: looks up the connection to a peer.
        agreed: called for each admitted client.
        holder: looks up the connection to a key.
        refused: called with the key and the observed endpoint of each client that admission control has refused.
    """

    def __init__(
        self,
        endpoint: Any,
        door: Door,
        calls: Calls,
        *,
        connected: Callable[[Peer], Connection | None],
        agreed: Callable[[Agreed], None],
        holder: Callable[[bytes], Connection | None],
        refused: Callable[[bytes, str], None],
        note: Callable[[str], None],
    ) -> None:
        self._endpoint, self._door, self._calls = endpoint, door, calls
        self._connected, self._agreed, self._note = connected, agreed, RateLimitedLog(note)
        self._holder = holder
        self._refused = refused
        self._pending = set[asyncio.Task[None]]()

    async def run(self) -> None:
        """Accept connections until the endpoint closes."""
        try:
            while (incoming := await self._endpoint.accept_next()) is not None:
                if len(self._pending) < PENDING_CALLERS:
                    task = asyncio.get_running_loop().create_task(self._answer(incoming), name="greet a caller")
                    self._pending.add(task)
                    task.add_done_callback(self._pending.discard)
                else:
                    with suppress(iroh().IrohError):
                        await incoming.refuse()
        finally:
            for task in self._pending:
                task.cancel()
            if self._pending:
                await asyncio.wait(self._pending)

    async def _answer(self, incoming: Any) -> None:
        """Perform the handshake with one client, within `GREETING_SECONDS`."""
        engine, where = None, ""
        try:
            async with asyncio.timeout(GREETING_SECONDS):
                engine = await (await incoming.accept()).connect()
                where = getattr(path(engine), "remote_addr", "an unknown address")
                if engine.alpn() == SIDE_PROTOCOL:
                    main = self._holder(engine.remote_id().to_bytes())
                    if main is not None and await main.sides.accept(engine):
                        engine = None
                    return
                if engine.alpn() == ECHO_PROTOCOL:
                    if self._holder(engine.remote_id().to_bytes()) is not None:
                        await echo.answer(engine)
                    return
                agreed = await self._greet(engine)
            if agreed is not None:
                engine = None
                self._agreed(agreed)
        except TimeoutError:
            self._note(f"a caller at {where} was disconnected: no handshake within {GREETING_SECONDS:g} s")
        except NoPeer as error:
            self._note(f"a caller at {where} was not let in: {error}")
        except iroh().IrohError:
            pass  # the client has disconnected
        finally:
            if engine is not None:
                hang_up(engine, STRANGER)

    async def _greet(self, engine: Any) -> Agreed | None:
        """The established connection; None if it yields to a simultaneous outgoing one.

        Raises:
            NoPeer: the client is refused.
        """
        key, watch = engine.remote_id().to_bytes(), asyncio.get_running_loop().create_task(_watch(engine))
        try:
            stream = await engine.accept_bi()
            hello = await handshake.hear(stream.recv())
            verdict = await self._judge(key, hello)
            if not isinstance(verdict, Admitted):
                place = seen(engine)
                told = Answer(verdict=CROSSED) if verdict is None else Answer(verdict=REFUSED, greeting=_brief(verdict))
                await handshake.answer(stream.send(), told)
                with suppress(TimeoutError):
                    async with asyncio.timeout(READING_SECONDS):
                        await engine.closed()
                if verdict is not None:
                    self._refused(key, place)
                    raise NoPeer(verdict.why)
                return None
            number = self._calls.begin(key)
            try:
                greeting = self._door.greeting(key)
                told = Answer(
                    verdict=ADMITTED,
                    instance=self._calls.instance,
                    number=number,
                    seen=seen(engine),
                    greeting=greeting,
                )
                await handshake.answer(stream.send(), told)
                at, bulk = await handshake.agreed(engine, stream.recv())
            finally:
                self._calls.end(key)
            status = PeerStatus(mine=False, instance=hello.instance, number=number)
            return Agreed(peer=verdict.peer, key=key, status=status, engine=engine, urgent=[stream], bulk=bulk, seen=at)
        finally:
            watch.cancel()

    async def _judge(self, key: bytes, hello: Hello) -> Admitted | Refused | None:
        """The admission verdict; None if the connection yields to a simultaneous outgoing one."""
        verdict = self._door.admit(key, hello.greeting)
        if isinstance(verdict, Refused):
            return verdict
        there = self._connected(verdict.peer)
        if there is not None and there.key != key:
            why = f"another peer is called {verdict.peer!r}"
            return Refused(why, told=why)
        if there is not None and there.status.instance != hello.instance:
            if await self._lives(there):
                told = f"{verdict.peer} is in the run already: another process has this machine's key"
                return Refused(f"{verdict.peer} calls from a second process", told=told)
            there = self._connected(verdict.peer)
        if self._calls.crosses(key, hello, there.status if there else None):
            return None
        return verdict

    async def _lives(self, there: Connection) -> bool:
        """Whether the connected process is still sending. If not, the new client is its successor after a crash."""
        since = there.now() + IN_FLIGHT_SECONDS
        while self._connected(there.peer) is there and there.now() < there.heard_at + SILENT_SECONDS:
            if there.heard_at > since:
                return True
            await asyncio.sleep(_GLANCE_SECONDS)
        return False


async def _watch(engine: Any) -> None:
    """Disconnect a client that sends more than `STRANGER_BYTES` before its admission."""
    while True:
        await asyncio.sleep(_GLANCE_SECONDS)
        if engine.stats().udp_rx_bytes > STRANGER_BYTES:
            hang_up(engine, STRANGER)


def _brief(refused: Refused) -> bytes:
    return refused.told.encode()[:TOLD_BYTES]
