"""The handshake on a new wire: the client names itself and its target, and the server accepts or gives a reason.

Until a client has shown that it belongs to this run, it is untrusted and at most `HELLO_BYTES` are read from it.
"""

from __future__ import annotations

import errno
import json
import os
import socket
import struct
from dataclasses import asdict
from typing import Any

from shoal.core.world import Peer
from shoal.transport._protocol import Hello
from shoal.transport.wire import Wire

HELLO_BYTES = 4096
_PREFIX = struct.Struct("!4sI")
_MAGIC = b"SHLH"


class NoGreeting(OSError):
    """The remote end is not a Shoal peer."""


def reason(error: OSError) -> str:
    """A short description of a connection error."""
    if isinstance(error, TimeoutError):
        return "no answer"
    if isinstance(error, socket.gaierror):
        return str(error.strerror)
    return os.strerror(error.errno) if error.errno else str(error)


def remedy(error: OSError) -> str:
    """The likely cause of a connection error, and what to do about it."""
    open_port = "open that port there (SHOAL_PORT_RANGE sets the ports of workers)"
    if isinstance(error, TimeoutError):
        return f"a firewall probably drops the packets: {open_port}"
    match error.errno:
        case errno.ECONNREFUSED:
            return f"nothing listens there, or a firewall rejects the connection: {open_port}"
        case errno.EACCES | errno.EPERM:
            return "the caller's own firewall forbids it: allow outgoing connections to that port"
        case errno.EHOSTUNREACH | errno.ENETUNREACH:
            return "check the address and both firewalls, set SHOAL_INTERFACE to a common network, or use a VPN"
        case _:
            return "another program or version may answer there: check the address, and install one version of Shoal"


async def call(wire: Wire, hello: Hello, *, to: Peer) -> str | None:
    """Perform the client's handshake with peer `to`. Returns the reason for a refusal, or None if accepted.

    Raises:
        OSError: the connection failed, or the server is not `to`.
    """
    await wire.send(_packed({**asdict(hello), "to": to}))
    answer = await _hear(wire)
    if answer.get("peer") != to:
        raise NoGreeting(f"the peer at that address is {str(answer.get('peer'))[:80]!r}")
    why = answer.get("refused")
    return None if why is None else str(why)


async def hear(wire: Wire) -> tuple[Hello, Peer]:
    """Read a client's `Hello` and the name of the peer that it wants to reach.

    Raises:
        OSError: the connection failed, or the client does not speak this protocol.
    """
    said = await _hear(wire)
    fields = {name: said.get(name) for name in ("run", "peer", "digest", "to")}
    if not all(isinstance(value, str) for value in fields.values()) or type(said.get("version")) is not int:
        raise NoGreeting("its greeting lacks a name, run, digest or version")
    to = str(fields.pop("to"))
    return Hello(version=said["version"], **{name: str(value) for name, value in fields.items()}), to


def answer(wire: Wire, me: Peer, refused: str | None) -> None:
    """Send the server's reply. Never blocks: it fits into the send buffer of a new socket."""
    (batch,) = wire.batches([memoryview(_packed({"peer": me, "refused": refused}))])
    wire.socket.send(b"".join(batch))


def _packed(fields: dict[str, Any]) -> bytes:
    text = json.dumps(fields).encode()
    return _PREFIX.pack(_MAGIC, len(text)) + text


async def _hear(wire: Wire) -> dict[str, Any]:
    magic, length = _PREFIX.unpack(await _exactly(wire, _PREFIX.size))
    if magic != _MAGIC or length > HELLO_BYTES:
        raise NoGreeting("the remote end is not a Shoal peer")
    try:
        fields = json.loads(await _exactly(wire, length))
    except ValueError, RecursionError:
        fields = None
    if not isinstance(fields, dict):
        raise NoGreeting("the remote end is not a Shoal peer")
    return fields


async def _exactly(wire: Wire, length: int) -> bytes:
    """Read exactly `length` bytes; later bytes belong to the frame stream."""
    received = memoryview(bytearray(length))
    filled = 0
    while filled < length:
        count = await wire.receive(received[filled:])
        if not count:
            raise NoGreeting("the connection closed")
        filled += count
    return bytes(received)
