"""A thin layer over iroh, the engine that provides QUIC connections between keys. It is imported on first use.

Once any connection exists, iroh finds a direct path by hole punching, even between two NATs.
"""

from __future__ import annotations

import asyncio
import ctypes
import re
import secrets
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from ipaddress import ip_address
from operator import attrgetter
from types import ModuleType
from typing import Any, cast

import numpy as np

from shoal.errors import UserError
from shoal.transport.peering.address import Address, split
from shoal.utils.installation import install_command

PROTOCOL = b"shoal/peers/1"
"""The ALPN identifier; iroh refuses clients that ask for another."""
SIDE_PROTOCOL = b"shoal/side/1"
"""For the further connections of an admitted peer: see `shoal.transport.peering.widening`."""
ECHO_PROTOCOL = b"shoal/echo/1"
"""For an admitted peer that asks for its public endpoint: see `shoal.transport.peering.echo`."""
CLOSING_SECONDS = 0.5
"""Time limit for closing; iroh would wait for seconds on pending connection attempts."""
RELAY_CHECK_SECONDS, RELAY_PATIENCE_SECONDS = 2.0, 5.0
"""How often the connection to the relay is checked, and how long it may be down before all relays are probed."""
_TRIAL = bytes(range(256)) * 3


@cache
def iroh() -> Any:
    """The library.

    Raises:
        UserError: it is not installed.
    """
    try:
        import iroh
        from iroh import iroh_ffi
    except ImportError:
        raise UserError("elastic runs need the iroh library", hint=install_command("open")) from None
    hasten(iroh_ffi)
    return iroh


async def bind(secret: bytes, listen: str, relays: Sequence[str]) -> Any:
    """Create an iroh endpoint with the key derived from `secret`.

    Args:
        listen: IPv4 ``IP:PORT``; port 0 picks a free one. IPv6 gets a port of its own.
        relays: URLs of iroh relays. Without any, only the local router is contacted, to request a port mapping.

    Raises:
        UserError: the port is taken, or a URL is not valid.
    """
    engine = iroh()
    builder = engine.EndpointBuilder()
    builder.apply_minimal()
    builder.alpns([PROTOCOL, SIDE_PROTOCOL, ECHO_PROTOCOL])
    builder.secret_key(secret)
    try:
        mode = engine.RelayMode.custom_from_urls(list(relays)) if relays else engine.RelayMode.disabled()
    except engine.IrohError as error:
        hint = "write https:// and the relay's host name"
        raise UserError(f"not a relay URL: {said(error)}", value=", ".join(relays), hint=hint) from None
    builder.relay_mode(mode)
    try:
        builder.bind_addr(listen)
        return await builder.bind()
    except engine.IrohError as error:
        raise UserError(f"cannot listen at {listen}: {said(error)}", hint="choose another port") from None


@cache
def public_relays() -> tuple[str, ...]:
    """URLs of the relays that iroh's makers run. The list is built into the library."""
    return tuple(iroh().RelayMode.default_mode().relay_map().urls())


def is_public_relay(url: str | None) -> bool:
    return url is not None and url.rstrip("./").lower() in [each.rstrip("./") for each in public_relays()]


def with_fallbacks(relays: Sequence[str]) -> tuple[str, ...]:
    """`relays`, followed by the other public relays if one of them is public: any of those may be down."""
    if not any(map(is_public_relay, relays)):
        return tuple(relays)
    return tuple(dict.fromkeys((*relays, *public_relays())))


async def nearest_relay(relays: Sequence[str], within_s: float) -> str | None:
    """The one of `relays` with the lowest latency; None if none answers in time."""
    endpoint = await bind(secrets.token_bytes(32), "0.0.0.0:0", relays)
    try:
        await asyncio.wait_for(endpoint.online(), within_s)
        return endpoint.addr().relay_url()
    except TimeoutError:
        return None
    finally:
        await close(endpoint)


async def keep_relay(endpoint: Any, relays: Sequence[str]) -> None:
    """Have `endpoint` choose among its `relays` again whenever it loses its own, until cancelled.

    By itself iroh takes about a minute for that, but it probes at once when a relay is inserted.
    """
    config = iroh().RelayMode.custom_from_urls([relays[0]]).relay_map().get(relays[0])
    with suppress(iroh().IrohError):  # the endpoint has closed
        while True:
            await asyncio.sleep(RELAY_CHECK_SECONDS)
            try:
                await asyncio.wait_for(endpoint.online(), RELAY_PATIENCE_SECONDS)
            except TimeoutError:
                await endpoint.insert_relay(config)


async def close(endpoint: Any) -> None:
    with suppress(TimeoutError):
        await asyncio.wait_for(endpoint.close(), CLOSING_SECONDS)


def target(address: Address, *places: str) -> Any:
    """Convert `address` to iroh's type, adding the endpoints in `places`."""
    engine = iroh()
    return engine.EndpointAddr(engine.EndpointId.from_bytes(address.key), address.relay, [*places, *address.places])


BYE, FORGOTTEN, MALFORMED, REPLACED, STRANGER = range(5)
"""Close codes, which are sent to the remote end."""
_REASONS = {
    BYE: "its connection closed",
    FORGOTTEN: "it has ended the connection",
    MALFORMED: "it reports that it received a malformed frame",
    REPLACED: "it has reconnected",
    STRANGER: "it does not let this peer in",
}


def hang_up(connection: Any, code: int) -> None:
    """Close a connection immediately, dropping data in flight."""
    connection.close(code, b"-")  # with an empty reason, iroh reports the code in another format


def reason(connection: Any, failed: BaseException) -> str:
    """Describe why a connection has ended."""
    text = " ".join(str(connection.close_reason() or said(failed)).split())[:200]
    code = re.fullmatch(r"closed by peer: .*\(code (\d+)\)", text)
    return _REASONS.get(int(code[1]) if code else -1, f"its connection broke: {text}")


def has_hung_up(why: str) -> bool:
    """Whether a connection that has ended for this `reason` was closed on purpose by the remote end."""
    return why in _REASONS.values()


def path(connection: Any) -> Any | None:
    """The connection's present path, with its remote address and round-trip time; None if it has no open path.

    iroh selects one address for all connections to a peer. A working connection may lack a path to that address for
    over a minute, as after a switch between IPv4 and IPv6. Then its relayed path is returned, or else its first.
    """
    return max(connection.paths(), key=attrgetter("is_selected", "is_relay"), default=None)


def relay_of(connection: Any) -> str | None:
    """URL of the iroh relay that carries the connection now; None if it has a direct path."""
    taken = path(connection)
    return taken.remote_addr if taken is not None and taken.is_relay else None


def on_public_relay(connection: Any) -> bool:
    return is_public_relay(relay_of(connection))


def seen(connection: Any) -> str:
    """The observed endpoint of the remote end; empty if it is a loopback address, which may stand for a tunnel."""
    taken = path(connection)
    if taken is None or not taken.is_ip or ip_address(split(taken.remote_addr)[0]).is_loopback:
        return ""
    return taken.remote_addr


def said(error: BaseException) -> str:
    """The root cause of an iroh error in one line, without its source location."""
    text = str(cast(Any, error).message() if isinstance(error, iroh().IrohError) else error).strip()
    cause = text.splitlines()[-1].strip() if text else ""
    return cause.partition(" (/")[0][:200] or type(error).__name__


def hasten(binding: ModuleType) -> bool:
    """Patch the byte copy in `binding`, the module ``iroh.iroh_ffi``, and return whether that succeeded.

    With ``memmove``, version 1.2 copies hundreds of MB/s instead of 7 MB/s. A binding with different internals is left
    unchanged.
    """
    builder = getattr(binding, "_UniffiRustBufferBuilder", None)
    if builder is None or not callable(getattr(builder, "_reserve", None)) or not callable(builder.write):
        return False
    slow = builder.write
    builder.write = _write
    try:
        if _copied(builder) == _TRIAL:
            return True
    except AttributeError, TypeError, ValueError, ctypes.ArgumentError:
        pass
    builder.write = slow
    return False


def _write(self: Any, value: Any) -> None:
    """See ``_UniffiRustBufferBuilder.write``; `value` may be any bytes-like object."""
    size = len(value)
    if not size:
        return
    with self._reserve(size):
        start = ctypes.addressof(self.rbuf.data.contents) + self.rbuf.len
        ctypes.memmove(start, np.frombuffer(value, dtype=np.uint8).ctypes.data, size)


def _copied(builder: Any) -> bytes:
    """Self-test: write one byte and `_TRIAL` to a buffer, and read back everything after that byte."""
    buffer = builder()
    buffer.write(b"x")
    buffer.write(memoryview(_TRIAL))
    whole = buffer.finalize()
    try:
        return bytes(whole.data[1 : whole.len])
    finally:
        whole.free()
