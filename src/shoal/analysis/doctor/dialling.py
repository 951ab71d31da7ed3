"""Connects to a machine, with a specific diagnosis for each address that fails."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import socket
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, InvalidStateError
from functools import partial
from typing import Any

from shoal.analysis.doctor.endpoint import Endpoint
from shoal.analysis.doctor.protocol import CHUNK, LINE_LIMIT, PathError, tune

Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]
Resolve = Callable[[str, int], Sequence[tuple[Any, ...]]]
"""(host, port) → the result of `socket.getaddrinfo`."""

_SILENT = "a firewall drops the packets, the machine is off, or the address is wrong: open the port there"
_DIAGNOSES: dict[int, tuple[str, str]] = {
    errno.ECONNREFUSED: (
        "refused the connection: nothing listens there",
        "start shoal doctor --listen there, or check the port; some firewalls also refuse connections",
    ),
    errno.EHOSTUNREACH: (
        "is unreachable: a router or the local network cannot find it",
        "is it switched on, in this network or VPN, and is the address right?",
    ),
    errno.ENETUNREACH: (
        "is unreachable: this machine has no route to it",
        "join its network or VPN, or use its other address (IPv4 and IPv6 do not reach each other)",
    ),
    errno.EACCES: ("is blocked from here", "allow outgoing connections to this port in this machine's firewall"),
    errno.EPERM: ("is blocked from here", "allow outgoing connections to this port in this machine's firewall"),
}


async def dial(to: Endpoint, within: float, *, resolve: Resolve | None = None) -> Connection:
    """Connect to the first address of `to` that answers, each within `within` seconds.

    Raises:
        PathError: none answers; gives the reason for each.
    """
    addresses = await _look_up(to, within, resolve or partial(socket.getaddrinfo, type=socket.SOCK_STREAM))
    failures: dict[str, PathError] = {}
    for address in addresses:
        try:
            return await _call(address, to.port, within)
        except PathError as failure:
            failures[address] = failure
    first = next(iter(failures.values()))
    if len({str(failure) for failure in failures.values()}) == 1:
        raise first
    raise PathError("; ".join(f"{address} {failure}" for address, failure in failures.items()), first.hint)


async def _call(address: str, port: int, within: float) -> Connection:
    try:
        async with asyncio.timeout(within):
            reader, writer = await asyncio.open_connection(address, port, limit=LINE_LIMIT + CHUNK)
    except TimeoutError:
        raise PathError(f"did not answer within {within:g} s", _SILENT) from None
    except OSError as error:
        why = os.strerror(error.errno) if error.errno else error
        raise PathError(*_DIAGNOSES.get(error.errno or 0, (f"cannot be reached: {why}", "check the address"))) from None
    tune(writer)
    return reader, writer


async def _look_up(to: Endpoint, within: float, resolve: Resolve) -> list[str]:
    """Resolve a name in a daemon thread, which is abandoned on timeout because a resolver can block for minutes."""
    found: Future[list[str]] = Future()

    def look() -> None:
        with contextlib.suppress(InvalidStateError):  # the caller has timed out
            try:
                found.set_result(list(dict.fromkeys(str(entry[4][0]) for entry in resolve(to.host, to.port))))
            except OSError as error:
                found.set_exception(error)
            except UnicodeError:
                found.set_exception(socket.gaierror(0, "no name"))

    threading.Thread(target=look, name="resolver", daemon=True).start()
    hint = "check the spelling, write the address instead of the name, or add it to /etc/hosts"
    try:
        async with asyncio.timeout(within):
            return await asyncio.wrap_future(found)
    except TimeoutError:
        raise PathError(f"does not resolve: no DNS answer within {within:g} s", hint) from None
    except OSError as error:
        raise PathError(f"does not resolve: {error.strerror or error}", hint) from None
