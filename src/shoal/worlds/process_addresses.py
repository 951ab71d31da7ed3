"""This machine's addresses and ports: which to advertise, and where to listen."""

from __future__ import annotations

import errno
import ipaddress
import os
import socket
from collections.abc import MutableMapping
from contextlib import suppress
from pathlib import Path
from time import monotonic

from shoal.errors import UserError
from shoal.utils import system

INTERFACE = "SHOAL_INTERFACE"
PORT_RANGE = "SHOAL_PORT_RANGE"
FAR = ("198.18.0.1", "2001:db8::1")
"""Unassigned addresses (RFC 2544 and 3849): the route to them is the default route."""


def offered_host(route: str, setting: str | None) -> str:
    """The address to advertise to the other peers.

    Args:
        route: the address of the route to the store, used if nothing is set.
        setting: an interface's name or an address of this machine; the route's family is preferred.

    Raises:
        UserError: there is no such interface or address here; lists those that exist.
    """
    if not setting:
        return route
    known = interfaces()
    if known.get(setting):
        return sorted(known[setting], key=lambda address: family(address) != family(route))[0]
    with suppress(ValueError):
        if address := own_address(str(ipaddress.ip_address(setting.strip("[]")))):
            return address
    have = "; ".join(f"{name} ({', '.join(known[name]) or 'no address'})" for name in sorted(known))
    raise UserError(
        "this machine has no such interface or address",
        key=INTERFACE,
        value=setting,
        hint=f"write one name or address (no list, no exclusion) of: {have}",
    )


def lead_engines(host: str, environment: MutableMapping[str, str] = os.environ, *, insist: bool = False) -> None:
    """Point NCCL and Gloo at the interface that has the address `host`. By default they may pick another.

    Args:
        insist: overrule an interface that the user has chosen for NCCL.
    """
    for name, known in interfaces().items():
        if host in known:
            if insist:
                environment.pop("NCCL_SOCKET_IFNAME", None)
            environment.setdefault("NCCL_SOCKET_IFNAME", f"={name}")  # without the sign it is a prefix
            environment.setdefault("GLOO_SOCKET_IFNAME", name)


def route(target: str) -> str | None:
    """The source address of this machine's route to `target`; None if there is no route. Nothing is sent."""
    with suppress(OSError), socket.socket(family(target), socket.SOCK_DGRAM) as probe:
        probe.connect((target, 9))
        return probe.getsockname()[0]
    return None


def interfaces() -> dict[str, list[str]]:
    """Interface → its addresses, IPv4 first, without link-local IPv6 ones."""
    import psutil

    known: dict[str, list[str]] = {name: [] for name in psutil.net_if_stats()}
    for name, entries in psutil.net_if_addrs().items():
        version_4 = [entry.address for entry in entries if entry.family == socket.AF_INET]
        version_6 = [entry.address for entry in entries if entry.family == socket.AF_INET6]
        known[name] = version_4 + [address for address in version_6 if not ipaddress.ip_address(address).is_link_local]
    return known


def family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def spoken(host: str, port: int) -> str:
    """``host:port``, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address.partition("%")[0]).is_loopback


def own_address(host: str) -> str | None:
    """An address of `host` that this machine has, preferably one of IPv4 that others can reach; None if it has none."""
    resolved = set[str]()
    with suppress(OSError):
        resolved = {str(where[0]) for *_, where in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)}
    for address in sorted(resolved, key=lambda address: (is_loopback(address), ":" in address, address)):
        with suppress(OSError), socket.socket(family(address), socket.SOCK_DGRAM) as probe:
            probe.bind((address, 0))
            return address
    return None


def ask_again_soon() -> None:
    """Make the DNS resolver retry after one second instead of five, unless the user has configured it.

    Call it before the first lookup. torch makes a lookup for every connection to a store (see `naming_seconds`), so
    one lost packet would delay the start by five seconds.
    """
    os.environ.setdefault("RES_OPTIONS", "timeout:1 attempts:3")


def as_torch_calls(address: str) -> str:
    """`address` as torch's store connects to it, and as a line of /etc/hosts must have it: IPv4 mapped into IPv6."""
    return address if ":" in address else f"::ffff:{address}"


def naming_seconds(address: str) -> float:
    """How long a reverse DNS lookup of `address` takes, successful or not.

    torch's store makes a blocking reverse lookup of every address that it connects to, for its log.
    """
    began = monotonic()
    with suppress(OSError):
        socket.getnameinfo((as_torch_calls(address), 9), socket.NI_NUMERICSERV)
    return monotonic() - began


def machine_name() -> str:
    """Equal for two processes if and only if they reach each other over loopback: same boot, same network namespace."""
    parts = [socket.gethostname()]
    with suppress(OSError):
        parts.append(Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip())
        parts.append(os.readlink("/proc/self/ns/net"))
    return " ".join(parts)


def port_range(text: str | None) -> range | None:
    """``"40000-40050"``, both ends included; None where nothing is set.

    Raises:
        UserError: it is written differently.
    """
    if not text:
        return None
    low, dash, high = text.partition("-")
    if not (dash and low.strip().isdigit() and high.strip().isdigit() and 0 < int(low) <= int(high) < 65536):
        raise UserError(
            "not a range of ports", key=PORT_RANGE, value=text, hint='write the first and the last one: "40000-40050"'
        )
    return range(int(low), int(high) + 1)


def listen(host: str, ports: range | None, *, needed: int) -> socket.socket:
    """A nonblocking socket that listens at `host`, on the first free port of `ports` or on any.

    Args:
        needed: the number of ports that all peers on this machine need; reported in errors.

    Raises:
        UserError: the range has too few ports, or none of it is free, or `host` cannot be listened on.
    """
    wider = f"{needed} ports are needed on this machine, one for each of its peers"
    if ports is not None and len(ports) < needed:
        raise UserError(
            f"{len(ports)} ports are too few", key=PORT_RANGE, value=_range_text(ports), hint=f"{wider}; allow more"
        )
    for port in ports or (0,):
        sock = socket.socket(family(host), socket.SOCK_STREAM)
        try:
            system.allow_rebinding(sock)
            sock.bind((host, port))
            sock.listen(128)
            sock.setblocking(False)
        except OSError as error:
            sock.close()
            if error.errno == errno.EADDRINUSE:
                continue
            raise UserError(
                f"cannot listen at {spoken(host, port)}: {error.strerror}", hint=f"set {INTERFACE}"
            ) from None
        return sock
    raise UserError("every port of it is taken", key=PORT_RANGE, value=_range_text(ports), hint=f"{wider}; allow more")


def port_owner(port: int) -> str:
    """The process that listens on `port`, if this process may see it: ``"process 123 (python)"``."""
    inodes: set[str] = set()
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        with suppress(OSError):
            for line in Path(table).read_text(encoding="ascii").splitlines()[1:]:
                fields = line.split()
                if fields[3] == "0A" and int(fields[1].rpartition(":")[2], 16) == port:  # 0A: listening
                    inodes.add(f"socket:[{fields[9]}]")
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if any(os.readlink(link) in inodes for link in (process / "fd").iterdir()):
                return f"process {process.name} ({(process / 'comm').read_text(encoding='utf-8').strip()})"
    return "another process"


def _range_text(ports: range | None) -> str | None:
    return f"{ports.start}-{ports.stop - 1}" if ports else None
