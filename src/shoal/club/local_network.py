"""What this machine's interfaces say about its reachability. Nothing here loads torch or sends a packet."""

from __future__ import annotations

from ipaddress import ip_address

from shoal.worlds.process_addresses import interfaces

PUBLIC_RELAY = "public"
"""As a relay, the nearest of those that iroh's makers run."""


def has_public_interface() -> bool:
    """Whether it has a public IPv4 address. With IPv6, a home has public addresses behind its router's firewall."""
    return any(ip_address(host).is_global for host in _ipv4_addresses())


def is_behind_router() -> bool:
    return bool(_ipv4_addresses()) and not has_public_interface()


def _ipv4_addresses() -> list[str]:
    try:
        hosts = [host for hosts in interfaces().values() for host in hosts]
    except OSError:  # a sandbox may hide the interfaces
        return []
    return [host for host in hosts if ":" not in host and not ip_address(host).is_loopback]
