"""Tests the reverse path: the listener connects back to the tester.

The side that is called must present a nonce first. A request to dial therefore reveals only whether an address is
reachable, and cannot make the listener send data to a third party.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from shoal.analysis.doctor.dialling import dial
from shoal.analysis.doctor.endpoint import Endpoint
from shoal.analysis.doctor.protocol import LINE_LIMIT, PROTOCOL, PathError, receive_line, send_line
from shoal.runtime.worlds import process_addresses

LEAST_PORT = 1024
"""Privileged ports are never dialled."""


class CallbackPort:
    """A listening port that waits for one caller with the right nonce."""

    def __init__(self, at: Endpoint, nonce: str) -> None:
        self.at, self.nonce, self.came = at, nonce, asyncio.Event()

    async def opened(self, within: float) -> bool:
        """Whether such a caller connects within `within` seconds."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(within):
                await self.came.wait()
        return self.came.is_set()


@asynccontextmanager
async def open_callback_port(host: str, ports: range | None, within: float) -> AsyncIterator[CallbackPort]:
    """Listen at `host`, on a port of `ports` or on any free one.

    Raises:
        UserError: it cannot listen there.
    """
    sock = process_addresses.listen(host, ports, needed=1)
    door = CallbackPort(Endpoint(host, sock.getsockname()[1]), secrets.token_hex(8))

    async def take(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            await send_line(writer, within, protocol=PROTOCOL, door=door.nonce)
            if (await receive_line(reader, within)).get("here") == door.nonce:
                door.came.set()
        except PathError:
            pass  # not the expected caller
        finally:
            writer.close()

    async with await asyncio.start_server(take, sock=sock, limit=LINE_LIMIT):
        yield door


async def call_back(host: str, port: float, nonce: str, within: float) -> str:
    """Connect to a tester's port. Returns ``"ok"``, or a description of the failure."""
    try:
        ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return "not an IP address"
    if not LEAST_PORT <= port < 65536:
        return f"ports under {LEAST_PORT} are not dialled"
    try:
        reader, writer = await dial(Endpoint(host, int(port)), within)
        try:
            if (await receive_line(reader, within)).get("door") != nonce:
                return "another machine has that address, too"
            await send_line(writer, within, here=nonce)
        finally:
            writer.close()
    except PathError as failure:
        return str(failure)
    return "ok"
