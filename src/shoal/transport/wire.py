"""The bytes of one TCP connection, in clear or through TLS."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Iterator

from shoal.utils.tls import Tls

PIECE_BYTES = 256 * 1024
"""Bytes that are encrypted or received at once. They fit into a core's cache."""


class Wire:
    """A nonblocking socket that carries bytes as they are.

    Attributes:
        heard: bytes received from the socket so far.
    """

    is_plain = True

    def __init__(self, sock: socket.socket) -> None:
        self.socket = sock
        self.heard = 0

    def batches(self, parts: list[memoryview]) -> Iterator[list[memoryview]]:
        """What to write to the socket for `parts`. All batches must be written, in their order."""
        yield parts

    async def send(self, message: bytes) -> None:
        for batch in self.batches([memoryview(message)]):
            for part in batch:
                await asyncio.get_running_loop().sock_sendall(self.socket, part)

    async def receive(self, into: memoryview) -> int:
        """Like ``recv_into``: the number of bytes read, which is 0 at the end of the stream."""
        count = await asyncio.get_running_loop().sock_recv_into(self.socket, into)
        self.heard += count
        return count


class EncryptedWire(Wire):
    """A wire between two holders of `key`. It is usable after `handshake`."""

    is_plain = False

    def __init__(self, sock: socket.socket, key: bytes, *, is_server: bool) -> None:
        super().__init__(sock)
        self._tls = Tls(key, is_server=is_server)
        self._buffer = memoryview(bytearray(PIECE_BYTES))

    async def handshake(self) -> None:
        """Prove that both ends have the key.

        Raises:
            OSError: the connection failed, or the other end lacks the key.
        """
        try:
            while True:
                reply, is_complete = self._tls.handshake()
                await asyncio.get_running_loop().sock_sendall(self.socket, reply)
                if is_complete:
                    return
                if not await self._feed():
                    raise OSError("the remote end closed the connection during the TLS handshake")
        except ssl.SSLError:
            raise OSError("the remote end does not have this run's key") from None

    def batches(self, parts: list[memoryview]) -> Iterator[list[memoryview]]:
        batch = list[memoryview]()
        size = 0
        for part in parts:
            for start in range(0, len(part), PIECE_BYTES):
                if size >= PIECE_BYTES:
                    yield batch
                    batch = []
                    size = 0
                batch.append(memoryview(self._tls.encrypt(part[start : start + PIECE_BYTES])))
                size += len(batch[-1])
        yield batch

    async def receive(self, into: memoryview) -> int:
        while not (count := self._tls.decrypt(into)):
            if not await self._feed():
                return 0
        return count

    async def _feed(self) -> int:
        count = await super().receive(self._buffer)
        self._tls.feed(self._buffer[:count])
        return count


async def open_wire(sock: socket.socket, key: bytes | None, *, is_server: bool) -> Wire:
    """The wire of a connected socket. It is plain without a `key`, and if both ends have one address, so that its
    packets never leave the machine.

    Raises:
        OSError: as `EncryptedWire.handshake`.
    """
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if key is None or sock.getsockname()[0] == sock.getpeername()[0]:
        return Wire(sock)
    wire = EncryptedWire(sock, key, is_server=is_server)
    await wire.handshake()
    return wire
