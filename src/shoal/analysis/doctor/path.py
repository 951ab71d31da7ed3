"""``shoal doctor --peer``: measures the path to ``shoal doctor --listen`` as ``shoal probe`` does, and judges it."""

from __future__ import annotations

import asyncio
import ipaddress
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from shoal import PROTOCOL
from shoal.analysis.doctor import connection
from shoal.analysis.doctor.connection import CALL_BACK, INBOUND, LISTENER, NOTE, OUTBOUND, SETTINGS, VERSION, Side
from shoal.analysis.doctor.endpoint import Endpoint
from shoal.analysis.doctor.finding import Finding, fail, from_error, ok, warn
from shoal.analysis.probe.bandwidth import receive_chunks, send_chunks
from shoal.analysis.probe.messages import hear, tell
from shoal.analysis.probe.ping import WITHIN, ping, wall_clock
from shoal.core.world import World
from shoal.errors import PeerError, UserError
from shoal.transport.peering.address import Address, is_name, split
from shoal.transport.peering.resolving import resolved
from shoal.utils.installation import full_version, is_same_version
from shoal.utils.units import show_bandwidth, show_latency
from shoal.worlds import process_addresses as addresses

CLOCKS_APART = 1.0
_LISTEN = "shoal doctor --listen must be running there, and serves one tester at a time"
_MTU = "if the path is not just very slow, lower the MTU on both machines (ip link set DEV mtu 1280)"


async def check_path(to: Endpoint, show: Callable[[Finding], None]) -> None:
    """Test the path to `to` and back, and `show` each finding. Ends in bounded time, whatever the other end does.

    Raises:
        UserError: ``SHOAL_PORT_RANGE`` is invalid.
    """
    test = _Test(to, show, addresses.port_range(os.environ.get(addresses.PORT_RANGE)))
    failures = list[tuple[str, str]]()
    for address in await _look_up(to):
        try:
            await connection.run_test(Side(address=(address, to.port)), test.run)
            return
        except PeerError as error:
            failures.append(_problem_and_hint(error.why))
        if test.stage is not None:
            check, hint = test.stage
            show(fail(check, f"{to}: {failures[-1][0]}", hint))
            return
    if failures:
        problems, hints = zip(*failures, strict=True)
        show(fail("path", f"{to.host} {', and '.join(problems)}", "; ".join(filter(None, (_LISTEN, hints[0])))))
    else:
        hint = "check the spelling, write the address instead of the name, or add it to /etc/hosts"
        show(fail("path", f"{to.host} does not resolve", hint))


async def _look_up(to: Endpoint) -> list[str]:
    """The IP addresses of `to`, within a few seconds."""
    if is_name(str(to)):
        return [split(place)[0] for place in (await resolved(Address(b"", (str(to),)))).places]
    with suppress(ValueError):
        return [str(ipaddress.ip_address(to.host))]
    return []


def _problem_and_hint(why: object) -> tuple[str, str]:
    problem, _, hint = connection.one_line(why).partition("; ")
    return problem, hint


class _Test:
    """The tester's program.

    Args:
        ports: those on which workers of this machine may listen.

    Attributes:
        stage: the check and the hint of a failure at this point; None until it is connected.
    """

    def __init__(self, to: Endpoint, show: Callable[[Finding], None], ports: range | None) -> None:
        self._to = to
        self._show = show
        self._ports = ports
        self.stage: tuple[str, str] | None = None

    async def run(self, world: World, own: str, theirs: str) -> None:
        self.stage = ("path", "check the output of shoal doctor --listen there, and any firewalls in between")
        about = await hear(world, LISTENER, NOTE, VERSION, within=WITHIN)
        self._show(judge_versions(about))
        echo = await ping(world, LISTENER, 0, SETTINGS, wall_clock)
        least, median = 2 * echo["least_latency_s"], 2 * echo["latency_s"]
        trips = f"{show_latency(least)} minimum, {show_latency(median)} median"
        self._show(ok("path", f"{self._to} answers: round trip {trips}"))
        self._show(judge_clocks(echo["offset_s"], least))
        self._show(await self._reverse_path(world, own, connection.one_line(about["you"]), median))
        self.stage = ("bandwidth", _MTU)
        await send_chunks(world, LISTENER, OUTBOUND, median, SETTINGS)
        outbound = await hear(world, LISTENER, NOTE, OUTBOUND, within=WITHIN)
        inbound = await receive_chunks(world, LISTENER, INBOUND, median, SETTINGS)
        there, back = (show_bandwidth(round(way["bandwidth"]["value"])) for way in (outbound, inbound))
        self._show(ok("bandwidth", f"{there} outbound, {back} inbound (payload)"))

    async def _reverse_path(self, world: World, own: str, seen: str, round_trip: float) -> Finding:
        """Have the listener call the address and a port that a worker would offer. It sees this machine as `seen`."""

        async def ask(port: int | None) -> None:
            await tell(world, LISTENER, NOTE, CALL_BACK, {"port": port, "round_trip": round_trip})

        try:
            offered = addresses.offered_host(own, os.environ.get(addresses.INTERFACE))
            server = addresses.listen(offered, self._ports, needed=1) if offered == seen else None
        except UserError as error:
            await ask(None)
            return from_error("reverse path", error)
        if server is None:
            await ask(None)
            hint = "behind a NAT, join both to one VPN; with SHOAL_INTERFACE, give --peer an address in that network"
            return warn("reverse path", f"not tested: workers here offer {offered}, but it sees {seen}", hint)
        with server:
            at = Endpoint(offered, server.getsockname()[1])
            answering = asyncio.create_task(connection.shake_hands(Side(server=server)))
            try:
                await ask(at.port)
                failure = (await hear(world, LISTENER, NOTE, CALL_BACK, within=WITHIN))["failure"]
            finally:
                answering.cancel()
                await asyncio.gather(answering, return_exceptions=True)
        if not failure:
            return ok("reverse path", f"it reaches this machine at {at}, too")
        problem, hint = _problem_and_hint(failure)
        return warn("reverse path", f"from {self._to.host}, this machine {problem}", hint or "check both firewalls")


def judge_versions(about: Mapping[str, Any]) -> Finding:
    """Compare the listener's ``version`` and ``protocol`` with this machine's. Only equal protocols train together."""
    version, protocol = (connection.one_line(about[key]) for key in ("version", "protocol"))
    text = f"{full_version()} (protocol {PROTOCOL}) here, {version} (protocol {protocol}) there"
    hint = "install the same one on all machines"
    if protocol != str(PROTOCOL):
        return fail("version", text, hint)
    if not is_same_version(full_version(), version):
        return warn("version", text, hint)
    return ok("version", f"{version} on both")


def judge_clocks(offset: float, trip: float) -> Finding:
    """Check the peer's clock `offset` in seconds, which is known to within half a round `trip`."""
    text = f"the other is {abs(offset):.3f} s {'ahead' if offset > 0 else 'behind'} (± {trip / 2:.3f} s)"
    if abs(offset) > CLOCKS_APART + trip:
        return warn("clocks", text, "synchronise both (timedatectl set-ntp true)")
    return ok("clocks", text)
