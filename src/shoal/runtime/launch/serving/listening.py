"""The address of a server, and who may use it."""

from __future__ import annotations

import errno
import ipaddress
import secrets
import socket
from contextlib import suppress

from shoal.errors import UserError

SHORTEST_KEY = 16


def listen(address: str, port: int, key: str | None) -> socket.socket:
    """A listening socket. Port 0 takes a free one.

    Raises:
        UserError: the address is not loopback and there is no `key`, or it cannot be used.
    """
    if key is not None and (len(key) < SHORTEST_KEY or not (key.isascii() and key.isprintable()) or " " in key):
        problem = f"it needs at least {SHORTEST_KEY} ASCII characters, without spaces"
        raise UserError(problem, key="--key", hint=f"such as {secrets.token_urlsafe(24)}")
    if key is None and not is_loopback(address):
        hint = f"set one, such as SHOAL_API_KEY={secrets.token_urlsafe(24)}"
        raise UserError("other machines could reach it, so it needs a key", key="--address", value=address, hint=hint)
    try:
        return socket.create_server((address, port), family=socket.AF_INET6 if ":" in address else socket.AF_INET)
    except (OSError, TypeError) as error:
        if getattr(error, "errno", None) in (errno.EADDRINUSE, errno.EACCES):
            raise UserError("it is in use, or reserved", key="--port", value=port, hint="write another") from error
        hint = "write an address of this machine, or 0.0.0.0 for all"
        raise UserError("cannot listen there", key="--address", value=address, hint=hint) from error


def is_loopback(host: str) -> bool:
    with suppress(ValueError):
        return ipaddress.ip_address(host).is_loopback
    return host == "localhost"


def url_of(listener: socket.socket) -> str:
    """The base URL for clients."""
    host, port = listener.getsockname()[:2]
    return f"http://[{host}]:{port}/v1" if ":" in host else f"http://{host}:{port}/v1"
