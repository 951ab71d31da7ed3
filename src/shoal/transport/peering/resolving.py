"""Resolves the host names in an address. A home's dynamic DNS name may lead elsewhere at every dial."""

from __future__ import annotations

import asyncio
import socket
import threading
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import replace

from shoal.transport.peering.address import MOST_PLACES, Address, can_be_reached, is_name, joined, split

LOOKUP_SECONDS = 3.0
"""After this time, a dial goes on with the numeric endpoints alone."""


def look_up(place: str) -> list[str]:
    """The usable numeric endpoints of ``HOST:PORT``.

    Raises:
        OSError: the name cannot be resolved.
    """
    host, port = split(place)
    hosts = dict.fromkeys(str(entry[4][0]) for entry in socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM))
    return [joined(host, port) for host in hosts if can_be_reached(host)]


async def resolved(address: Address) -> Address:
    """`address` with numeric endpoints only, first those that its names have now."""
    lookups = [_start_lookup(place) for place in address.places if is_name(place)]
    if not lookups:
        return address
    await asyncio.wait(lookups, timeout=LOOKUP_SECONDS)
    places = [place for lookup in lookups if lookup.done() for place in lookup.result()]
    places += [place for place in address.places if not is_name(place)]
    return replace(address, places=tuple(dict.fromkeys(places))[:MOST_PLACES])


def _start_lookup(place: str) -> asyncio.Future[list[str]]:
    """Uses a daemon thread: with the loop's executor, a silent name server would delay the exit."""
    result = Future[list[str]]()

    def work() -> None:
        places = list[str]()
        with suppress(OSError):
            places = look_up(place)
        result.set_result(places)

    threading.Thread(target=work, name="resolve", daemon=True).start()
    return asyncio.wrap_future(result)
