"""``shoal doctor --listen``: answers path tests, one at a time.

Anybody may test it. A tester learns Shoal's version and the time, and chooses nothing but the port at which its own
address is called back.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress

from shoal import PROTOCOL
from shoal.analysis.doctor import connection
from shoal.analysis.doctor.connection import CALL_BACK, INBOUND, NOTE, OUTBOUND, SETTINGS, TESTER, VERSION, Side
from shoal.analysis.doctor.endpoint import Endpoint
from shoal.analysis.probe.bandwidth import receive_chunks, send_chunks
from shoal.analysis.probe.messages import hear, tell
from shoal.analysis.probe.ping import WITHIN, pong, wall_clock
from shoal.core.world import World
from shoal.errors import PeerError, UserError
from shoal.transport.greeting import reason
from shoal.utils.installation import full_version
from shoal.worlds.process_addresses import family

LEAST_PORT = 1024
"""Privileged ports are never called back."""


async def serve(
    at: Endpoint, *, lasting: float | None = None, on_ready: Callable[[Endpoint], None], on_event: Callable[[str], None]
) -> None:
    """Listen at `at` and answer testers.

    Args:
        lasting: seconds to listen; None listens until cancelled.
        on_ready: called with the bound address and port.
        on_event: called with a message when a test begins, ends or fails.

    Raises:
        UserError: it cannot listen there.
    """
    with _bind(at) as server, suppress(TimeoutError):
        on_ready(Endpoint(at.host, server.getsockname()[1]))
        async with asyncio.timeout(lasting):
            while True:
                await _serve_one(server, on_event)


def _bind(at: Endpoint) -> socket.socket:
    """A nonblocking socket that listens at `at`, or at all addresses of both families if that has no host."""
    both = not at.host and socket.has_dualstack_ipv6()
    try:
        kind = socket.AF_INET6 if both else family(at.host)
        server = socket.create_server((at.host, at.port), family=kind, dualstack_ipv6=both)
    except OSError as error:
        hint = "name an address of this machine and a free port"
        raise UserError(f"cannot listen at {at}: {reason(error)}", hint=hint) from None
    server.setblocking(False)
    return server


async def _serve_one(server: socket.socket, on_event: Callable[[str], None]) -> None:
    caller = "a tester"

    async def answer(world: World, own: str, theirs: str) -> None:
        nonlocal caller
        caller = theirs
        on_event(f"{caller} connected")
        await _answer(world, caller)

    try:
        await connection.run_test(Side(server=server), answer)
    except PeerError as error:
        on_event(f"{caller}: {connection.one_line(error.why)}")
    else:
        on_event(f"{caller} is done")


async def _answer(world: World, caller: str) -> None:
    """The counterpart of `shoal.analysis.doctor.path`, for the tester at the address `caller`."""
    await tell(world, TESTER, NOTE, VERSION, {"version": full_version(), "protocol": PROTOCOL, "you": caller})
    await pong(world, TESTER, 0, wall_clock)
    asked = await hear(world, TESTER, NOTE, CALL_BACK, within=WITHIN)
    if asked["port"] is not None:
        await tell(world, TESTER, NOTE, CALL_BACK, {"failure": await _call_back(caller, int(asked["port"]))})
    round_trip = float(asked["round_trip"])
    await tell(world, TESTER, NOTE, OUTBOUND, await receive_chunks(world, TESTER, OUTBOUND, round_trip, SETTINGS))
    await send_chunks(world, TESTER, INBOUND, round_trip, SETTINGS)


async def _call_back(host: str, port: int) -> str:
    """Why a worker here could not connect to `host` at `port`; empty if it could."""
    if port < LEAST_PORT:
        return f"is not called back at a port below {LEAST_PORT}; choose higher ports in SHOAL_PORT_RANGE"
    try:
        await connection.shake_hands(Side(address=(host, port)))
    except PeerError as error:
        return error.why
    return ""
