"""The engine, iroh: QUIC connections between keys. It is imported when the first connection is wanted.

It finds a direct way by itself, even between two home routers, once a connection stands in any way at all: both ends
then send to each other's places at the same moment, which opens both routers.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import cache
from ipaddress import ip_address
from typing import Any, cast

from shoal.errors import UserError
from shoal.transport.peering.address import Address, split
from shoal.transport.peering.quick_bytes import hasten

PROTOCOL = b"shoal/peers/1"
"""What a caller asks for: the engine refuses everybody else by itself."""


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
        raise UserError("open runs need the iroh library", hint="pip install 'shoal[open]'") from None
    hasten(iroh_ffi)
    return iroh


async def bind(secret: bytes, listen: str, relays: Sequence[str]) -> Any:
    """An endpoint that holds the key of `secret`.

    Args:
        listen: ``IP:PORT``, of IPv4; port 0 is any. IPv6 gets a port of its own.
        relays: URLs of the engine's relays. Without any, nobody is contacted but the home router, which is asked to
            open a port.

    Raises:
        UserError: the port is taken, or a URL is none.
    """
    engine = iroh()
    builder = engine.EndpointBuilder()
    builder.apply_minimal()
    builder.alpns([PROTOCOL])
    builder.secret_key(secret)
    try:
        mode = engine.RelayMode.custom_from_urls(list(relays)) if relays else engine.RelayMode.disabled()
    except engine.IrohError as error:
        hint = "write https:// and its name"
        raise UserError(f"this is no relay's URL: {said(error)}", value=", ".join(relays), hint=hint) from None
    builder.relay_mode(mode)
    try:
        builder.bind_addr(listen)
        return await builder.bind()
    except engine.IrohError as error:
        raise UserError(f"no peer can listen at {listen}: {said(error)}", hint="choose another port") from None


def target(address: Address, *places: str) -> Any:
    """`address` as the engine takes it, with further `places`."""
    engine = iroh()
    return engine.EndpointAddr(engine.EndpointId.from_bytes(address.key), address.relay, [*places, *address.places])


BYE, FORGOTTEN, MALFORMED, REPLACED, STRANGER = range(5)
"""Why a connection is ended, as its other end is told."""
_REASONS = {
    BYE: "its connection closed",
    FORGOTTEN: "it has ended the connection",
    MALFORMED: "it says that it was sent what is no frame",
    REPLACED: "it has connected anew",
    STRANGER: "it does not let this peer in",
}


def hang_up(connection: Any, code: int) -> None:
    """End a connection at once; what has not arrived is lost."""
    connection.close(code, b"-")  # without any words the code would be told otherwise


def reason(connection: Any, failed: BaseException) -> str:
    """Why a connection has ended, in words."""
    text = " ".join(str(connection.close_reason() or said(failed)).split())[:200]
    code = re.fullmatch(r"closed by peer: .*\(code (\d+)\)", text)
    return _REASONS.get(int(code[1]) if code else -1, f"its connection broke: {text}")


def path(connection: Any) -> Any | None:
    """The way that a connection takes at this moment: its place, its round trip, and more."""
    return next((path for path in connection.paths() if path.is_selected), None)


def seen(connection: Any) -> str:
    """At which place the other end is seen; empty if that is on this machine, where a tunnel may stand for it."""
    taken = path(connection)
    if taken is None or not taken.is_ip or ip_address(split(taken.remote_addr)[0]).is_loopback:
        return ""
    return taken.remote_addr


def said(error: BaseException) -> str:
    """What an error of the engine says, in one line: its first cause, without the place in its source."""
    text = str(cast(Any, error).message() if isinstance(error, iroh().IrohError) else error).strip()
    cause = text.splitlines()[-1].strip() if text else ""
    return cause.partition(" (/")[0][:200] or type(error).__name__
