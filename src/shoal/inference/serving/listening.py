"""The address of a server, and who may use it."""

from __future__ import annotations

import errno
import ipaddress
import re
import secrets
import socket
from collections.abc import Sequence
from contextlib import suppress

from shoal.errors import UserError

SHORTEST_KEY = 16
_ORIGIN = re.compile(r"[a-z][a-z0-9+.-]*://([a-z0-9._-]+|\[[0-9a-f:]+\])(:\d+)?")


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


def allowed_origins(names: Sequence[str], key: str | None) -> set[str]:
    """The values of ``--allow-origin``, as browsers write them.

    Raises:
        UserError: one is not an origin, or all are allowed without a `key`.
    """
    origins = set[str]()
    for name in names:
        origin = name.lower().rstrip("/")
        if origin == "*" and key is None:
            hint = "name your page's origin, or set SHOAL_API_KEY"
            raise UserError("every web page could use the model", key="--allow-origin", value=name, hint=hint)
        if origin != "*" and not _ORIGIN.fullmatch(origin):
            hint = "write a scheme and a host without a path, such as http://localhost:3000"
            raise UserError("it is not an origin", key="--allow-origin", value=name, hint=hint)
        origins.add(origin.removesuffix(":443" if origin.startswith("https:") else ":80"))
    return origins


def is_loopback(host: str) -> bool:
    with suppress(ValueError):
        return ipaddress.ip_address(host).is_loopback
    return host == "localhost"


def exposure(address: str) -> str:
    """A notice for a server that listens on `address`; empty if only this machine can connect."""
    if is_loopback(address):
        return ""
    problem = "other machines can connect, and the key, prompts and answers travel unencrypted"
    return f"{problem}; beyond your own network, use a tunnel or a proxy with TLS"


def url_of(listener: socket.socket) -> str:
    """The base URL for clients."""
    host, port = listener.getsockname()[:2]
    return f"http://[{host}]:{port}/v1" if ":" in host else f"http://{host}:{port}/v1"
