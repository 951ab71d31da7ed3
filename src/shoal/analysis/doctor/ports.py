"""Checks that the ports which workers may listen on are free."""

from __future__ import annotations

import errno
import socket
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Literal

from shoal.analysis.doctor.finding import Finding, fail, ok, warn
from shoal.errors import UserError
from shoal.utils import system
from shoal.utils.text import plural
from shoal.worlds.process_addresses import PORT_RANGE, port_owner, port_range

PortState = Literal["free", "taken", "forbidden"]
_MAX_PORTS_CHECKED = 2000


def check_ports(environment: Mapping[str, str], *, needed: int = 1) -> Iterator[Finding]:
    """Check ``SHOAL_PORT_RANGE`` and, on rank 0, ``MASTER_PORT``.

    Args:
        needed: workers on this machine; each listens on one port.
    """
    try:
        allowed = port_range(environment.get(PORT_RANGE))
    except UserError as error:
        yield fail("ports", f"SHOAL_PORT_RANGE: {error.problem}, got {error.value!r}", error.hint)
    else:
        if allowed is not None:
            yield _judge(allowed, max(needed, _local(environment)))
    yield from _meeting(environment)


def port_state(port: int) -> PortState:
    """Whether a worker could listen on `port` at every local address."""
    for family, host in ((socket.AF_INET, "0.0.0.0"), (socket.AF_INET6, "::")):
        with suppress(OSError), socket.socket(family, socket.SOCK_STREAM) as sock:
            if family == socket.AF_INET6:
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            system.allow_rebinding(sock)
            try:
                sock.bind((host, port))
                sock.listen(1)
            except OSError as error:
                if error.errno == errno.EADDRINUSE:
                    return "taken"
                if error.errno in (errno.EACCES, errno.EPERM):
                    return "forbidden"
    return "free"


def _judge(allowed: range, needed: int) -> Finding:
    said = f"SHOAL_PORT_RANGE {allowed.start}-{allowed.stop - 1}"
    workers = f"{plural(needed, 'worker')} on this machine"
    if len(allowed) < needed:
        return fail("ports", f"{said} has {len(allowed)} of the {needed} ports that {workers} need", "allow more")
    states = {port: port_state(port) for port in allowed[:_MAX_PORTS_CHECKED]}
    free = sum(state == "free" for state in states.values())
    if free >= needed:
        return ok("ports", f"{said} has {plural(free, 'free port')} for {workers}")
    if "forbidden" in states.values():
        return fail("ports", f"{said}: this user may not listen below 1024", 'write e.g. "40000-40050"')
    port = next(port for port, state in states.items() if state == "taken")
    text = f"{said} has only {plural(free, 'free port')} for {workers}; {port} is held by {port_owner(port)}"
    return fail("ports", text, "allow more ports, or stop the other run if there is one")


def _local(environment: Mapping[str, str]) -> int:
    """The number of workers on this machine, according to the launcher."""
    said = environment.get("LOCAL_WORLD_SIZE", "")
    return int(said) if said.isdigit() else 1


def _meeting(environment: Mapping[str, str]) -> Iterator[Finding]:
    """``MASTER_PORT`` must be in use if the launcher hosts the rendezvous store, and free if rank 0 will host it."""
    port = environment.get("MASTER_PORT", "")
    if not port.isdigit() or not 0 < int(port) < 65536 or environment.get("RANK") != "0":
        return
    kept = environment.get("TORCHELASTIC_USE_AGENT_STORE", "").lower() == "true"
    state = port_state(int(port))
    if state == "forbidden":
        yield fail("ports", f"MASTER_PORT {port}: this user may not listen there", "choose port 1024 or higher")
    elif state == "taken" and not kept:
        text = f"MASTER_PORT {port}, at which this worker must listen, is held by {port_owner(int(port))}"
        yield fail("ports", text, "choose another port, or stop the other run if there is one")
    elif state == "free" and kept:
        text = f"MASTER_PORT {port} should be held by the launcher, but nothing listens on it"
        yield warn("ports", text, "check that torchrun is still running, or unset TORCHELASTIC_USE_AGENT_STORE")
    else:
        yield ok("ports", f"MASTER_PORT {port} is {'held by the launcher' if kept else 'free'}")
