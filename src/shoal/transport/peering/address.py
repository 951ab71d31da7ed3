"""Where a peer is, in one word: ``KEY@ADDRESS:PORT,…``, with the URL of a relay of the engine where it uses one."""

from __future__ import annotations

import base64
import ipaddress
from dataclasses import dataclass

KEY_BYTES = 32
MOST_PLACES = 8
"""Each is tried, and costs packets to somewhere: whoever writes an address chooses where to."""
_LONGEST = 2000


@dataclass(frozen=True, slots=True)
class Address:
    """Args:
    key: the peer's public key.
    places: ``IP:PORT`` each, the likeliest first.
    relay: URL of the engine's relay at which it can be found.
    """

    key: bytes
    places: tuple[str, ...] = ()
    relay: str | None = None

    def __str__(self) -> str:
        key = base64.urlsafe_b64encode(self.key).decode().rstrip("=")
        return f"{key}@{','.join((*self.places[:MOST_PLACES], *([self.relay] if self.relay else [])))}"

    @classmethod
    def read(cls, text: str) -> Address:
        """What `str` wrote.

        Raises:
            ValueError: it did not.
        """
        key, at, rest = text.partition("@")
        if len(text) > _LONGEST or not at or not key.isascii():
            raise ValueError(f"this is no address of a peer: {text[:80]!r}")
        places = [place for place in rest.split(",") if place]
        relays = [place for place in places if place.startswith("https://")]
        places = [place for place in places if place not in relays]
        found = base64.b64decode(key + "=" * (-len(key) % 4), altchars=b"-_", validate=True)
        if len(found) != KEY_BYTES or len(places) > MOST_PLACES or len(relays) > 1:
            raise ValueError(f"this is no address of a peer: {text[:80]!r}")
        return cls(found, tuple(map(_checked, places)), relays[0] if relays else None)


def split(place: str) -> tuple[str, int]:
    """Host and port of ``IP:PORT``, where an IPv6 address stands in brackets."""
    host, _, port = place.rpartition(":")
    return host.removeprefix("[").removesuffix("]"), int(port)


def _checked(place: str) -> str:
    """`place` as the engine writes it.

    Raises:
        ValueError: it is none to which a packet can go.
    """
    host, port = split(place)
    ip = ipaddress.ip_address(host)
    if not 0 < port < 2**16 or not can_be_reached(host):
        raise ValueError(f"this is no place of a peer: {place[:80]!r}")
    return f"[{ip}]:{port}" if ip.version == 6 else f"{ip}:{port}"


def is_public(place: str) -> bool:
    """Whether `place` can be called from another network."""
    return ipaddress.ip_address(split(place)[0]).is_global


def can_be_reached(host: str) -> bool:
    """Whether another machine can be at this IP address. What is link-local means something else on each, and often
    a service of its own."""
    ip = ipaddress.ip_address(host)
    return not (ip.is_multicast or ip.is_unspecified or ip.is_link_local)
