"""One TCP connection per pair of peers, which TLS 1.3 encrypts and authenticates between machines.

The key comes from the rendezvous. Within a machine, payloads are received straight into their tensors.
"""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import Mapping
from contextlib import suppress

from shoal.core.world import Peer
from shoal.errors import PeerLost
from shoal.transport import greeting
from shoal.transport._protocol import Hello, Meeting, OnFrame, OnLost, refusal
from shoal.transport.frame import LIMITS, Frame, Limits, Malformed, pack, view
from shoal.transport.outbox import Outbox
from shoal.transport.reader import Reader
from shoal.transport.wire import Wire, open_wire
from shoal.utils import system

HELLO_SECONDS = 10.0
"""Time limit for a client's handshake."""
PENDING_CALLERS = 64
"""Concurrent handshakes; further clients wait in the listen backlog."""

_TURN_BYTES = 8 * 1024**2  # yield to the event loop after reading this much
_PIECES = 512  # buffers per system call; Linux allows 1,024
_AHEAD_SECONDS = 0.02
"""Limit on the kernel's unsent data, in link time. By default it buffers megabytes: on a slow link `send` would return
long before the bytes leave, and the next message would compete with this one instead of following it."""
_LEAST_AHEAD, _MOST_AHEAD = 64 * 1024, 4 * 1024**2
_LAST_WORDS = 1.0  # seconds left for reading what a peer sent before its connection broke


class _Ended(OSError):
    """The peer shut down its sending side."""


class _Connection:
    """One socket to one peer. The reading task owns the socket and closes it."""

    def __init__(
        self, peer: Peer, wire: Wire, *, on_frame: OnFrame, on_lost: OnLost, pin: bool, limits: Limits
    ) -> None:
        self.wire = wire
        self._peer, self._sock, self._limits = peer, wire.socket, limits
        self._on_frame, self._on_lost = on_frame, on_lost
        self._loop = asyncio.get_running_loop()
        self._closing = self._ended = False
        self._reader = Reader(self._receive, pin=pin, limits=limits)
        self._since_turn = 0
        self._unsent = 0
        self._let_ahead(_LEAST_AHEAD)
        self._outbox = Outbox(peer, self._write, self._break)
        self._task = self._loop.create_task(self._run(), name=f"receive from {peer}")

    async def send(self, frame: Frame, priority: int) -> None:
        head, flat = pack(frame, limits=self._limits)
        parts = [memoryview(head), *(view(part) for part in flat if part.numel())]
        rest = parts
        if self._outbox.idle and self.wire.is_plain:
            with suppress(OSError):  # the writer will get the same error
                rest = self._push(parts)
            if not rest:
                return
        await self._outbox.send(rest, step=frame.tag.step, priority=priority, begun=rest is not parts)

    async def close(self, grace: float) -> None:
        """Flush, shut down the sending side and wait for the peer to do the same, all within `grace`."""
        self._closing = True
        with suppress(TimeoutError):
            async with asyncio.timeout(grace):
                await self._outbox.flush()
                with suppress(OSError):
                    self._sock.shutdown(socket.SHUT_WR)
                await asyncio.wait([self._task])
        self._task.cancel()
        await asyncio.wait([self._task])

    def _end(self, why: str) -> None:
        if self._ended:
            return
        self._ended = True
        self._outbox.end(why)
        if not self._closing:
            self._on_lost(self._peer, why)

    def _break(self, why: str) -> None:
        self._end(f"its connection broke: {why}")
        self._task.cancel()

    # ------------------------------------------------------------------------------------------------- writing

    def _push(self, parts: list[memoryview]) -> list[memoryview]:
        """Write without blocking and return the remainder: `parts` itself if nothing was written."""
        try:
            sent = system.send_parts(self._sock, parts[:_PIECES])
        except BlockingIOError, InterruptedError:
            return parts
        whole = 0
        while whole < len(parts) and sent >= len(parts[whole]):
            sent -= len(parts[whole])
            whole += 1
        return [parts[whole][sent:], *parts[whole + 1 :]] if whole < len(parts) else []

    async def _write(self, parts: list[memoryview]) -> None:
        try:
            left = 0  # of the batches so far, at the last wait
            for number, batch in enumerate(self.wire.batches(parts)):
                if number:
                    await asyncio.sleep(0)  # a fast link never blocks
                left += _bytes(batch)
                while batch := self._push(batch):
                    before, began, left = left, self._loop.time(), _bytes(batch)
                    await self._writable()
                    if took := self._loop.time() - began:
                        self._let_ahead(round((before - left) / took * _AHEAD_SECONDS))
        except OSError:
            # A failing peer sends the reason before it closes. Let the reader see it first; it then ends this task.
            await asyncio.sleep(_LAST_WORDS)
            raise

    def _let_ahead(self, unsent: int) -> None:
        """Limit the kernel's unsent data to about `unsent` bytes, where the platform supports it."""
        unsent = min(max(unsent, _LEAST_AHEAD), _MOST_AHEAD)
        if not self._unsent / 2 < unsent < self._unsent * 2:
            self._unsent = unsent
            system.limit_unsent(self._sock, unsent)

    async def _writable(self) -> None:
        ready = self._loop.create_future()
        self._loop.add_writer(self._sock, lambda: ready.done() or ready.set_result(None))
        try:
            await ready
        finally:
            self._loop.remove_writer(self._sock)

    # ------------------------------------------------------------------------------------------------- reading

    async def _run(self) -> None:
        why = "its connection was abandoned"
        try:
            await self._read()
        except Malformed as error:
            why = f"sent a malformed frame: {error}"
        except OSError as error:
            why = "its connection closed" if isinstance(error, _Ended) else f"its connection broke: {error}"
        except (MemoryError, RuntimeError) as error:  # page-locked memory is scarce
            why = f"not enough memory for its message: {str(error).splitlines()[0] if str(error) else error!r}"
        finally:
            self._end(why)
            await self._outbox.ended()
            self._sock.close()

    async def _read(self) -> None:
        while True:
            frame = await self._reader.frame()
            if not self._closing:
                self._on_frame(self._peer, frame)

    async def _receive(self, into: memoryview) -> int:
        got = await self.wire.receive(into)
        if not got:
            raise _Ended
        self._since_turn += got
        if self._since_turn > _TURN_BYTES:
            self._since_turn = 0
            await asyncio.sleep(0)
        return got


class Streams:
    """One peer's TCP connections.

    Args:
        limits: bounds on the allocation for one received frame.
    """

    encrypts = True

    def __init__(self, *, limits: Limits = LIMITS) -> None:
        self._limits = limits
        self._connections: dict[Peer, _Connection] = {}
        self._arrivals: dict[Peer, asyncio.Future[None]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._listener: socket.socket | None = None

    async def start(self, meeting: Meeting, *, on_frame: OnFrame, on_lost: OnLost, pin: bool = False) -> None:
        """See `Transport.start`. In each pair, the peer whose name sorts later dials."""
        self._meeting, self._on_frame, self._on_lost, self._pin = meeting, on_frame, on_lost, pin
        self._key = meeting.key if self.encrypts else None
        me, loop = meeting.hello.peer, asyncio.get_running_loop()
        until = loop.time() + meeting.deadline
        self._arrivals = {peer: loop.create_future() for peer in meeting.peers if peer > me}
        self._listener = meeting.listen()
        port = self._listener.getsockname()[1]
        self._keep(loop.create_task(self._accept(self._listener), name="accept"))
        addresses = await meeting.exchange("streams", json.dumps([meeting.host, port]))
        await self._call_all({peer: json.loads(addresses[peer]) for peer in meeting.peers if peer < me})
        for peer, arrival in self._arrivals.items():
            try:
                async with asyncio.timeout_at(until):
                    await asyncio.shield(arrival)
            except TimeoutError:
                raise PeerLost(peer, 0, f"did not connect within {meeting.deadline:g} s") from None

    async def send(self, peer: Peer, frame: Frame, *, priority: int = 0) -> None:
        await self._connections[peer].send(frame, priority)

    def heard(self, peer: Peer) -> int:
        return self._connections[peer].wire.heard if peer in self._connections else 0

    async def close(self, grace: float) -> None:
        for task in self._tasks:
            task.cancel()
        for arrival in self._arrivals.values():
            if not arrival.cancel() and not arrival.cancelled():
                arrival.exception()  # mark it as retrieved
        await asyncio.gather(*(connection.close(grace) for connection in self._connections.values()))
        if self._tasks:
            await asyncio.wait(self._tasks)
        if self._listener is not None:
            self._listener.close()

    # ---------------------------------------------------------------------------------------------- connecting

    async def _call_all(self, addresses: Mapping[Peer, tuple[str, int]]) -> None:
        calls = [self._call(peer, *address, within=self._meeting.deadline) for peer, address in addresses.items()]
        for outcome in await asyncio.gather(*calls, return_exceptions=True):
            if isinstance(outcome, BaseException):
                raise outcome

    async def _call(self, peer: Peer, host: str, port: int, *, within: float) -> None:
        where = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM)
        try:
            sock.setblocking(False)
            async with asyncio.timeout(within):
                await asyncio.get_running_loop().sock_connect(sock, (host, port))
                wire = await open_wire(sock, self._key, is_server=False)
                refused = await greeting.call(wire, self._meeting.hello, to=peer)
            if refused is not None:
                raise PeerLost(peer, 0, f"refused this peer, {self._meeting.hello.peer!r}, at {where}: {refused}")
        except BaseException as error:
            sock.close()
            if isinstance(error, OSError):
                why = f"cannot be reached at {where}: {greeting.reason(error)}; {greeting.remedy(error)}"
                raise PeerLost(peer, 0, why) from None
            raise
        self._connect(peer, wire)

    async def _accept(self, listener: socket.socket) -> None:
        loop, room = asyncio.get_running_loop(), asyncio.Semaphore(PENDING_CALLERS)

        async def greet(sock: socket.socket) -> None:
            try:
                with suppress(OSError):  # TimeoutError is one
                    async with asyncio.timeout(HELLO_SECONDS):
                        await self._greet(sock)
            finally:
                room.release()

        while True:
            await room.acquire()
            try:
                sock, _ = await loop.sock_accept(listener)
            except OSError:  # too many open files, or the client has disconnected
                room.release()
                await asyncio.sleep(0.1)
                continue
            self._keep(loop.create_task(greet(sock), name="greet a caller"))

    async def _greet(self, sock: socket.socket) -> None:
        """Accept or refuse one client. A refusal has no other effect, unless the client is a peer of this run."""
        try:
            wire = await open_wire(sock, self._key, is_server=True)
            theirs, to = await greeting.hear(wire)
            why = self._refusal(theirs, to)
            greeting.answer(wire, self._meeting.hello.peer, why)
        except BaseException:
            sock.close()
            raise
        if why is None:
            self._connect(theirs.peer, wire)
            self._arrivals[theirs.peer].set_result(None)
        else:
            sock.close()

    def _refusal(self, theirs: Hello, to: Peer) -> str | None:
        mine = self._meeting.hello
        if why := refusal(mine, theirs):
            arrival = self._arrivals.get(theirs.peer)
            if theirs.run == mine.run and arrival is not None and not arrival.done():
                arrival.set_exception(PeerLost(theirs.peer, 0, f"was refused: {why}"))
            return why
        if to != mine.peer:
            return f"this is peer {mine.peer!r}, not {to!r}"
        if theirs.peer not in self._arrivals:
            return f"no connection from a peer {theirs.peer!r} is expected"
        if self._arrivals[theirs.peer].done():
            return f"another process already is peer {theirs.peer!r} of this run"
        return None

    def _connect(self, peer: Peer, wire: Wire) -> None:
        self._connections[peer] = _Connection(
            peer, wire, on_frame=self._on_frame, on_lost=self._on_lost, pin=self._pin, limits=self._limits
        )

    def _keep(self, task: asyncio.Task[None]) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


def _bytes(parts: list[memoryview]) -> int:
    return sum(map(len, parts))


strategy = Streams
