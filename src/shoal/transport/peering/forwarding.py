"""Tunnels through a third peer, for two peers that cannot reach each other. The forwarder sees only ciphertext.

    client → forwarder    "A" · key of the target        forwarder → target    "C" · key of the client
    each answers "+" or "-"; then both directions carry packets: length (uint16) · bytes

At each end a local UDP socket stands in for the remote peer, and iroh treats it as one more endpoint of that peer. Once
connected through the tunnel, both ends look for a direct path. iroh takes the tunnel for a direct path too, and keeps
it unless the new path's first round trip is 5 ms shorter. A tunnel uses another member's bandwidth, so a new one delays
its packets, and the direct path wins even where it is no faster.

Tunnels share a connection equally with a peer's own frames. At a lower priority their heartbeats would wait for the end
of its transfers, and the two ends would take each other for failed.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Protocol

from shoal.core.world import Peer
from shoal.transport.peering.address import KEY_BYTES, split
from shoal.transport.peering.engine import iroh
from shoal.transport.peering.upload_limit import UploadLimit

MOST_TUNNELS, MOST_EACH = 64, 8
"""Tunnels that a member forwards in total and per client. `MOST_TUNNELS` also limits its own tunnel ends."""
IDLE_SECONDS = 30.0
"""A tunnel is closed after this time without traffic."""
ANSWER_SECONDS = 3.0
"""Time limit for a member's answer to a forwarding request; then the next member is asked."""
ADDED_DELAY_SECONDS, SEARCH_SECONDS = 0.04, 1.0
"""Added delay in each direction of a new tunnel, and for how long: the search takes a few round trips, and the members
measure their links soon after it."""

_QUEUE_BYTES = 512 * 1024  # queued for the forwarder; excess packets are dropped, as in a router
_COPY_BYTES = 256 * 1024
_BUFFER_BYTES = 4 << 20  # most systems grant less
_LONGEST_PACKET, _BURST = 1 << 16, 256
_ASK, _CALL, _YES, _NO = b"A", b"C", b"+", b"-"
_LENGTH = struct.Struct("!H")


class Member(Protocol):
    """The attributes of a connection that forwarding uses."""

    peer: Peer
    key: bytes
    engine: Any


class Tunnel:
    """One end of a tunnel: a local socket that exchanges iroh's packets with a forwarding member.

    Args:
        through: the forwarding member.
        engine_at: the local iroh endpoint.
        gone: called with this tunnel when it has ended.
    """

    def __init__(self, through: Peer, stream: Any, engine_at: str, gone: Callable[[Tunnel], None]) -> None:
        self.through = through
        self._into, self._from, self._gone = stream.send(), stream.recv(), gone
        self._waiting, self._packet = bytearray(), asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self._used = self._loop.time()
        self.favour_direct_path()
        host, port = split(engine_at)
        host = "127.0.0.1" if host == "0.0.0.0" else host
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.setblocking(False)
        with suppress(OSError):  # Linux grants what it can; macOS may refuse
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER_BYTES)
        self._socket.bind((host, 0))
        self._socket.connect((host, port))
        self.place = "{}:{}".format(*self._socket.getsockname())
        """The local endpoint that stands in for the remote peer."""
        self._task = self._loop.create_task(self._run(), name=f"tunnel through {through}")

    def favour_direct_path(self) -> None:
        """Delay the packets while iroh looks for a direct path."""
        self._delays_until = self._loop.time() + SEARCH_SECONDS

    def close(self) -> None:
        self._task.cancel()

    async def closed(self) -> None:
        await asyncio.wait([self._task])

    async def _run(self) -> None:
        self._loop.add_reader(self._socket, self._take)
        try:
            async with asyncio.TaskGroup() as both:
                both.create_task(self._leave())
                both.create_task(self._arrive())
                both.create_task(self._watch())
        except* Exception:  # the forwarder is gone, or the tunnel was idle
            pass
        finally:
            self._loop.remove_reader(self._socket)
            self._socket.close()
            self._gone(self)

    def _take(self) -> None:
        """Queue iroh's outgoing packets."""
        with suppress(OSError):  # no more packets, or iroh is not listening at the moment
            for _ in range(_BURST):
                packet = self._socket.recv(_LONGEST_PACKET)
                if len(self._waiting) + len(packet) <= _QUEUE_BYTES:
                    self._waiting += _LENGTH.pack(len(packet)) + packet
                    self._packet.set()

    async def _leave(self) -> None:
        while True:
            await self._packet.wait()
            self._packet.clear()
            packets, self._waiting = self._waiting, bytearray()
            await self._into.write_all(packets)
            self._used = self._loop.time()

    async def _arrive(self) -> None:
        rest = b""
        while data := await self._from.read(_COPY_BYTES):
            rest = self._deliver(rest + data)
            self._used = self._loop.time()
        raise EOFError

    def _deliver(self, data: bytes) -> bytes:
        """Pass the complete packets in `data` to iroh and return the incomplete remainder."""
        at, packets = 0, list[bytes]()
        while at + 2 <= len(data):
            (length,) = _LENGTH.unpack_from(data, at)
            if at + 2 + length > len(data):
                break
            packets.append(data[at + 2 : at + 2 + length])
            at += 2 + length
        if self._loop.time() < self._delays_until:
            self._loop.call_later(ADDED_DELAY_SECONDS, self._send, packets)
        else:
            self._send(packets)
        return data[at:]

    def _send(self, packets: Iterable[bytes]) -> None:
        for packet in packets:
            with suppress(OSError):  # the queue is full or the tunnel has ended: drop the packet
                self._socket.send(packet)

    async def _watch(self) -> None:
        while True:
            left = self._used + IDLE_SECONDS - self._loop.time()
            if left <= 0:
                raise TimeoutError
            await asyncio.sleep(left)


class Forwarding:
    """Requests tunnels from other peers and forwards for them.

    Args:
        limit: applies to what is forwarded for others.
        engine_at: the local iroh endpoint.
        member: looks up a connection by the remote key.
        on_gone: called when one of this peer's own tunnels has ended.
    """

    def __init__(
        self,
        engine_at: str,
        member: Callable[[bytes], Member | None],
        on_gone: Callable[[Tunnel], None],
        limit: UploadLimit | None = None,
    ) -> None:
        self._limit = limit
        self.tunnels: dict[str, Tunnel] = {}
        """This peer's tunnel ends, by their local endpoints."""
        self._engine_at, self._member, self._on_gone = engine_at, member, on_gone
        self._carried: dict[bytes, int] = {}  # forwarded tunnels per client key

    async def find(self, key: bytes, members: Iterable[Member]) -> Tunnel | None:
        """A tunnel to the holder of `key`, through the first of `members` that reaches it."""
        for member in members:
            with suppress(iroh().IrohError, OSError):
                async with asyncio.timeout(ANSWER_SECONDS):
                    stream = await _open(member, _ASK + key)
                if stream is not None:
                    return self._begin(member, stream)
        return None

    async def serve(self, member: Member) -> None:
        """Handle the forwarding requests of `member` until its connection ends."""
        async with asyncio.TaskGroup() as tasks:
            with suppress(iroh().IrohError):
                while True:
                    tasks.create_task(self._answer(member, await member.engine.accept_bi()))

    def close(self) -> None:
        for tunnel in self.tunnels.values():
            tunnel.close()

    async def closed(self) -> None:
        for tunnel in list(self.tunnels.values()):
            await tunnel.closed()

    def _begin(self, member: Member, stream: Any) -> Tunnel:
        tunnel = Tunnel(member.peer, stream, self._engine_at, self._ended)
        self.tunnels[tunnel.place] = tunnel
        return tunnel

    def _ended(self, tunnel: Tunnel) -> None:
        del self.tunnels[tunnel.place]
        self._on_gone(tunnel)

    async def _answer(self, member: Member, stream: Any) -> None:
        with suppress(iroh().IrohError, OSError):
            async with asyncio.timeout(ANSWER_SECONDS):
                asked = await stream.recv().read_exact(1 + KEY_BYTES)
            if asked[:1] == _CALL and len(self.tunnels) < MOST_TUNNELS:
                await stream.send().write_all(_YES)
                self._begin(member, stream)
            elif asked[:1] == _ASK and (other := self._member(asked[1:])) is not None and self._has_room(member.key):
                await self._carry(member, stream, other)
            else:
                await stream.send().write_all(_NO)
                await stream.send().finish()

    def _has_room(self, key: bytes) -> bool:
        return sum(self._carried.values()) < MOST_TUNNELS and self._carried.get(key, 0) < MOST_EACH

    async def _carry(self, member: Member, stream: Any, other: Member) -> None:
        """Forward between two peers until either closes its stream."""
        self._carried[member.key] = self._carried.get(member.key, 0) + 1
        try:
            async with asyncio.timeout(ANSWER_SECONDS):
                onwards = await _open(other, _CALL + member.key)
                await stream.send().write_all(_NO if onwards is None else _YES)
            if onwards is not None:
                ways = [self._copy(stream.recv(), onwards.send()), self._copy(onwards.recv(), stream.send())]
                tasks = [asyncio.get_running_loop().create_task(way) for way in ways]
                try:
                    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                finally:
                    for task in tasks:
                        task.cancel()
                    await asyncio.wait(tasks)
        finally:
            self._carried[member.key] -= 1

    async def _copy(self, source: Any, target: Any) -> None:
        """Copy one direction, with back-pressure and the rate limit."""
        with suppress(iroh().IrohError):
            while data := await source.read(_COPY_BYTES):
                if self._limit is None:
                    await target.write_all(data)
                else:
                    await self._limit.write(target.write_all, memoryview(data))
            await target.finish()


async def _open(member: Member, asked: bytes) -> Any | None:
    """A stream to `member`, if it agrees."""
    stream = await member.engine.open_bi()
    await stream.send().write_all(asked)
    return stream if await stream.recv().read_exact(1) == _YES else None
