"""NAT routers: a host behind one has an unreachable address, and its packets leave with the router's address.

    home        each port of the host maps to one port of the router, for all destinations
    symmetric   each port maps to a different one for each destination address and port

Both admit a packet only from an address and port to which the host has sent one through the same router port within
`IDLE_S`. IPv4 only (TCP, UDP and ping), without fragments: such a host has no IPv6.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass, field
from typing import Literal

from shoal.errors import UserError

Kind = Literal["home", "symmetric"]
KINDS: tuple[Kind, ...] = ("home", "symmetric")
IDLE_S = 120.0
"""Lifetime of an idle mapping: RFC 4787 requires two minutes."""
FIRST_PORT, PORTS = 20_000, 40_000

_ICMP, _TCP, _UDP = 1, 6, 17
_CHECKSUM = {_ICMP: 2, _TCP: 16, _UDP: 6}  # where it is in the protocol's header
_ASK, _ANSWER = 8, 0  # kinds of ping

Endpoint = bytes
"""An IPv4 address and a port, as in packets; the port of a ping is its identifier."""


def outside(address: str, changes: int = 0) -> str:
    """The public address of the router in front of the host at `address`, after so many `changes` of it."""
    a, b, _, d = address.split(".")
    return f"{a}.{b}.{1 + changes % 255}.{d}"


def routers(texts: list[str], hosts: list[str]) -> tuple[tuple[str, Kind], ...]:
    """Host and kind of router, from ``HOST`` or ``HOST=KIND``.

    Raises:
        UserError: there is no such host or kind.
    """
    found = list[tuple[str, Kind]]()
    kinds: dict[str, Kind] = {kind: kind for kind in KINDS}
    for text in texts:
        host, _, said = text.partition("=")
        kind = kinds.get(said or "home")
        if host not in hosts:
            raise UserError("no such host", key="--router", value=host, hint=f"one of {', '.join(hosts)}")
        if kind is None:
            raise UserError("no such kind of router", key="--router", value=said, hint=f"one of {', '.join(KINDS)}")
        found.append((host, kind))
    return tuple(found)


@dataclass(slots=True)
class _Mapping:
    """One port of the router. `heard` maps each remote endpoint to the time until which it may reply, and `until` is
    the latest of those."""

    key: tuple[int, bytes, Endpoint]
    port: bytes
    inside: bytes
    heard: dict[Endpoint, float] = field(default_factory=dict)
    until: float = 0.0


class Router:
    """A NAT router in front of one host.

    Args:
        inside, outside: IPv4 addresses of the host and of the router, four bytes each.
    """

    def __init__(self, kind: Kind, inside: bytes, outside: bytes) -> None:
        self._kind, self._inside, self._outside = kind, inside, outside
        self._by_key: dict[tuple[int, bytes, Endpoint], _Mapping] = {}
        self._by_port: dict[tuple[int, bytes], _Mapping] = {}
        self._next = 0

    def leave(self, packet: bytes, now: float) -> bytes | None:
        """Translate an outgoing packet; None if it is dropped."""
        if not (at := _ports(packet, _ASK)) or packet[12:16] != self._inside:
            return None
        protocol, ping = packet[9], packet[9] == _ICMP
        port = packet[at : at + 2]
        to = packet[16:20] + (port if ping else packet[at + 2 : at + 4])
        key = (protocol, port, to if self._kind == "symmetric" else b"")
        mapping = self._by_key.get(key)
        if mapping is None or mapping.until < now:
            mapping = self._map(key, port, now)
        mapping.until = now + IDLE_S
        mapping.heard[packet[16:20] + (mapping.port if ping else to[4:])] = mapping.until
        return _rewritten(packet, 12, self._outside, at, mapping.port)

    def enter(self, packet: bytes, now: float) -> bytes | None:
        """Translate an incoming packet; None if it is dropped."""
        if not (at := _ports(packet, _ANSWER)):
            return None
        at_port = at if packet[9] == _ICMP else at + 2
        mapping = self._by_port.get((packet[9], packet[at_port : at_port + 2]))
        source = packet[12:16] + packet[at : at + 2]
        if mapping is None or mapping.heard.get(source, 0.0) < now:
            return None
        return _rewritten(packet, 16, self._inside, at_port, mapping.inside)

    def _map(self, key: tuple[int, bytes, Endpoint], inside: bytes, now: float) -> _Mapping:
        while True:
            port = struct.pack("!H", FIRST_PORT + self._next % PORTS)
            self._next += 1
            old = self._by_port.get((key[0], port))
            if old is None or old.until < now:
                break
        if old is not None and self._by_key.get(old.key) is old:
            del self._by_key[old.key]
        mapping = self._by_key[key] = self._by_port[key[0], port] = _Mapping(key, port, inside)
        return mapping


def _ports(packet: bytes, ping: int) -> int:
    """Where the ports of an IPv4 packet begin; 0 if it has none, or is a fragment."""
    if len(packet) < 28 or packet[0] >> 4 != 4 or packet[6] & 0x3F or packet[7]:
        return 0
    at = (packet[0] & 15) * 4
    if packet[9] in (_TCP, _UDP) and len(packet) >= at + (18 if packet[9] == _TCP else 8):
        return at
    return at + 4 if packet[9] == _ICMP and packet[at] == ping else 0


def _rewritten(packet: bytes, at_address: int, address: bytes, at_port: int, port: bytes) -> bytes:
    """`packet` with another address and port, and updated checksums (RFC 1624).

    Checksums are sums of 16-bit words modulo 2¹⁶ − 1, so a field of several words counts as one number.
    """
    protocol = packet[9]
    address_change = int.from_bytes(packet[at_address : at_address + 4]) - int.from_bytes(address)
    port_change = int.from_bytes(packet[at_port : at_port + 2]) - int.from_bytes(port)
    changed = bytearray(packet)
    changed[at_address : at_address + 4] = address
    changed[at_port : at_port + 2] = port
    changed[10:12] = ((int.from_bytes(packet[10:12]) + address_change) % 0xFFFF).to_bytes(2)
    at = (packet[0] & 15) * 4 + _CHECKSUM[protocol]
    checksum = int.from_bytes(packet[at : at + 2])
    if checksum or protocol != _UDP:  # in UDP, zero stands for none
        checksum = (checksum + port_change + (0 if protocol == _ICMP else address_change)) % 0xFFFF
        changed[at : at + 2] = (0xFFFF if protocol == _UDP and not checksum else checksum).to_bytes(2)
    return bytes(changed)
