"""A peer's address as one string: ``KEY@HOST:PORT,…``, followed by the URL of its iroh relay if it uses one."""

from __future__ import annotations

import base64
import ipaddress
import re
from dataclasses import dataclass

KEY_BYTES = 32
MOST_PLACES = 8
"""Endpoints per address. Each is dialled, so this bounds the traffic that an untrusted address can direct anywhere."""
_LONGEST = 2000
_NAME = re.compile(r"(?=.{1,253}\Z)([\w-]{1,63}\.)*[a-zA-Z][\w-]{0,62}\.?", re.ASCII)


@dataclass(frozen=True, slots=True)
class Address:
    """A peer's public key and where to reach it.

    Args:
        key: the peer's public key.
        places: candidate endpoints as ``IP:PORT`` or ``NAME:PORT``, the most likely first.
        relay: URL of the peer's iroh relay.
    """

    key: bytes
    places: tuple[str, ...] = ()
    relay: str | None = None

    def __str__(self) -> str:
        key = base64.urlsafe_b64encode(self.key).decode().rstrip("=")
        return f"{key}@{','.join((*self.places[:MOST_PLACES], *([self.relay] if self.relay else [])))}"

    @classmethod
    def read(cls, text: str) -> Address:
        """Parse the output of `str`.

        Raises:
            ValueError: `text` is not a valid address.
        """
        key, at, rest = text.partition("@")
        if len(text) > _LONGEST or not at or not key.isascii():
            raise ValueError(f"not a peer address: {text[:80]!r}")
        places = [place for place in rest.split(",") if place]
        relays = [place for place in places if place.startswith(("https://", "http://"))]
        places = [place for place in places if place not in relays]
        found = base64.b64decode(key + "=" * (-len(key) % 4), altchars=b"-_", validate=True)
        if len(found) != KEY_BYTES or len(places) > MOST_PLACES or len(relays) > 1:
            raise ValueError(f"not a peer address: {text[:80]!r}")
        return cls(found, tuple(map(_checked, places)), relays[0] if relays else None)


def split(place: str) -> tuple[str, int]:
    """Host and port of ``HOST:PORT``; an IPv6 address is in brackets."""
    host, _, port = place.rpartition(":")
    return host.removeprefix("[").removesuffix("]"), int(port)


def joined(host: str, port: int) -> str:
    """The inverse of `split`."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_name(place: str) -> bool:
    """Whether the endpoint has a host name instead of an IP address."""
    return _NAME.fullmatch(split(place)[0]) is not None


def _checked(place: str) -> str:
    """Normalise an endpoint to iroh's notation.

    Raises:
        ValueError: it is not a usable destination.
    """
    host, port = split(place)
    if not 0 < port < 2**16 or not (is_name(place) or can_be_reached(host)):
        raise ValueError(f"not a usable peer endpoint: {place[:80]!r}")
    return joined(host if is_name(place) else str(ipaddress.ip_address(host)), port)


def is_public(place: str) -> bool:
    """Whether the endpoint is reachable from other networks. A name is the user's word that it is."""
    return is_name(place) or ipaddress.ip_address(split(place)[0]).is_global


def can_be_reached(host: str) -> bool:
    """Whether this IP address can belong to another machine. Link-local addresses are excluded: their meaning differs
    between machines, and they often belong to a local service."""
    ip = ipaddress.ip_address(host)
    return not (ip.is_multicast or ip.is_unspecified or ip.is_link_local)
