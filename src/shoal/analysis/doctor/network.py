"""Gathers this machine's interfaces, routes and names, without contacting any peer."""

from __future__ import annotations

import socket
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from shoal.analysis.doctor.endpoint import Endpoint
from shoal.errors import UserError
from shoal.worlds import process_addresses


@dataclass(frozen=True, slots=True, kw_only=True)
class Network:
    """Facts about this machine's network.

    Args:
        interfaces: name → its addresses.
        routes: the source address of the route to the coordinator, or of the default route; at most one per family.
        name, resolved: the host's own name, and the addresses that it resolves to.
        setting: the value of ``SHOAL_INTERFACE``.
        offered: the address advertised to peers, from the setting or else the route; None if there is none.
        refused: why the setting cannot be used.
        coordinator: the rendezvous host as the user wrote it; None if unknown.
        met: the addresses that `coordinator` resolves to.
        ipv6: whether IPv6 is enabled.
        naming_s: duration of the reverse lookup of `called`.
    """

    interfaces: Mapping[str, Sequence[str]]
    routes: Sequence[str]
    name: str
    resolved: Sequence[str]
    setting: str | None = None
    offered: str | None = None
    refused: UserError | None = None
    coordinator: str | None = None
    met: Sequence[str] = ()
    ipv6: bool = True
    naming_s: float = 0.0

    @classmethod
    def here(cls, coordinator: str | None = None, setting: str | None = None) -> Network:
        name, met = socket.gethostname(), _resolve(coordinator) if coordinator else []
        targets = met if coordinator else process_addresses.FAR
        routes = [found for target in targets if (found := process_addresses.route(target))]
        offered, refused = None, None
        try:
            offered = process_addresses.offered_host(next(iter(routes), ""), setting) or None
        except UserError as error:
            refused = error
        seen = cls(
            interfaces=process_addresses.interfaces(),
            routes=routes,
            setting=setting,
            offered=offered,
            refused=refused,
            name=name,
            resolved=_resolve(name),
            coordinator=coordinator,
            met=met,
            ipv6=_has_ipv6(),
        )
        return replace(seen, naming_s=process_addresses.naming_seconds(seen.called)) if seen.called else seen

    @property
    def called(self) -> str | None:
        """The rendezvous address: the coordinator's, or else this machine's."""
        return next(iter(self.met), self.offered)

    def interface(self, address: str) -> str | None:
        """The interface that has `address`."""
        return next((name for name, addresses in self.interfaces.items() if address in addresses), None)

    def reachable(self, port: int) -> list[Endpoint]:
        """This machine's endpoints at `port`, likeliest first: the advertised address, those of the default routes, any
        other address, and the host name as a last resort."""
        known = [address for addresses in self.interfaces.values() for address in addresses]
        usable = [address for address in known if not process_addresses.is_loopback(address)]
        hosts = [host for host in dict.fromkeys((self.offered, *self.routes, *usable)) if host]
        return [Endpoint(host, port) for host in hosts or [self.name]]


def _resolve(name: str) -> list[str]:
    """The addresses of `name`, in the order in which they will be tried."""
    with suppress(OSError, UnicodeError):
        found = socket.getaddrinfo(name, 9, type=socket.SOCK_STREAM)
        return list(dict.fromkeys(str(entry[4][0]) for entry in found))
    return []


def _has_ipv6() -> bool:
    """Whether any interface has IPv6; loopback does unless IPv6 is disabled."""
    with suppress(OSError), socket.socket(socket.AF_INET6, socket.SOCK_STREAM) as probe:
        probe.bind(("::1", 0))
        return True
    with suppress(OSError):
        return bool(Path("/proc/net/if_inet6").read_text(encoding="ascii").strip())
    return False
