"""Asks a connected peer at which endpoint it observes this one now.

A connection survives a change of a router's public address, but iroh keeps reporting the address of its handshake. So
the question is a new connection, on which the peer writes that endpoint.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

from shoal.transport.peering.address import Address
from shoal.transport.peering.engine import BYE, ECHO_PROTOCOL, hang_up, iroh, target

ANSWER_SECONDS = 5.0
_PLACE_BYTES = 64


async def ask(endpoint: Any, key: bytes, place: str) -> str:
    """What the holder of `key` at `place` answers; empty if it does not."""
    with suppress(iroh().IrohError, TimeoutError):
        async with asyncio.timeout(ANSWER_SECONDS):
            connection = await endpoint.connect(target(Address(key), place), ECHO_PROTOCOL)
            try:
                stream = await connection.accept_uni()
                return (await stream.read_to_end(_PLACE_BYTES)).decode("ascii", "replace")
            finally:
                hang_up(connection, BYE)
    return ""


async def answer(connection: Any) -> None:
    """Name the connection's first path. The selected one is shared with older connections, and may be outdated."""
    place = next((path.remote_addr for path in connection.paths() if path.is_ip), "")
    stream = await connection.open_uni()
    await stream.write_all(place.encode())
    await stream.finish()
    await connection.closed()
