"""``shoal doctor --peer``: tests the path to a machine that runs ``shoal doctor --listen``, in both directions."""

from __future__ import annotations

import asyncio
import secrets
import statistics
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import UTC, datetime

from shoal.analysis.doctor.dial_back import open_callback_port
from shoal.analysis.doctor.dialling import Connection, Resolve, dial
from shoal.analysis.doctor.endpoint import Endpoint
from shoal.analysis.doctor.finding import Finding, fail, from_error, note, ok, warn
from shoal.analysis.doctor.protocol import (
    PROTOCOL,
    PathError,
    number_field,
    receive_chunks,
    receive_line,
    send_chunks,
    send_line,
    text_field,
)
from shoal.errors import UserError
from shoal.runtime.worlds import process_addresses
from shoal.utils.installation import full_version, is_same_version
from shoal.utils.units import show_bandwidth, show_bytes, show_latency

PINGS = 10
SMALL, LARGE = 1 << 10, 1 << 16
"""Message sizes in bytes: one that fits into any packet, and one that needs full-size packets."""
MOST_BYTES = float(1 << 28)
CLOCKS_APART = 1.0
_MTU = "a tunnel's MTU is smaller than it reports: lower it on both machines (ip link set DEV mtu 1280)"


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """Time limits of a path test, in seconds.

    Args:
        connect: for connecting to one address.
        answer: for any single reply.
        flood: duration of each bandwidth measurement.
    """

    connect: float = 5.0
    answer: float = 5.0
    flood: float = 1.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Offer:
    """The address and ports that this machine advertises.

    Args:
        setting: the value of ``SHOAL_INTERFACE``.
        ports: the value of ``SHOAL_PORT_RANGE``.
    """

    setting: str | None = None
    ports: range | None = None


async def check_path(
    to: Endpoint, limits: Limits | None = None, *, offer: Offer | None = None, resolve: Resolve | None = None
) -> AsyncIterator[Finding]:
    """Test the path to `to` and back. Finishes in bounded time, whatever the other side does.

    Args:
        resolve: replaces the system's resolver.
    """
    limits = limits or Limits()
    try:
        connection = await dial(to, limits.connect, resolve=resolve)
    except PathError as failure:
        yield fail("path", f"{to} {failure}", failure.hint)
        return
    try:
        async for finding in _Test(to, connection, limits, offer or Offer()).run():
            yield finding
    except PathError as failure:
        hint = "check the output of shoal doctor --listen there, and any firewalls in between"
        yield fail("path", f"{to} {failure}", failure.hint or hint)
    finally:
        connection[1].close()


class _Test:
    """One test over one connection."""

    def __init__(self, to: Endpoint, connection: Connection, limits: Limits, offer: Offer) -> None:
        self._to, self._limits, self._offer = to, limits, offer
        self._reader, self._writer = connection
        self._me = str(self._writer.get_extra_info("sockname")[0])

    async def run(self) -> AsyncIterator[Finding]:
        async for finding in self._greet():
            yield finding
        trips, offset = await self._ping()
        yield ok("path", f"{self._to} answers: round trip {show_latency(min(trips))} minimum, "
                         f"{show_latency(statistics.median(trips))} median")  # fmt: skip
        yield judge_clocks(offset, min(trips))
        yield await self._reverse_path()
        stuck = await self._packets()
        yield stuck or ok("packets", f"messages of {show_bytes(LARGE)} pass both ways")
        if stuck:
            return
        flooded = await self._flood()
        yield flooded
        if flooded.state == "ok":
            await self._ask(do="bye")

    async def _greet(self) -> AsyncIterator[Finding]:
        nonce = secrets.token_hex(8)
        hello = await self._ask(protocol=PROTOCOL, version=full_version(), nonce=nonce)
        if hello.get("busy") is True:
            raise PathError("is busy with another test", "try again in a minute")
        if hello.get("protocol") != PROTOCOL or hello.get("nonce") != nonce:
            raise PathError(
                "speaks another protocol", "is it shoal doctor --listen, of the same version, at this port?"
            )
        if not is_same_version(full_version(), theirs := text_field(hello, "version")):
            text = f"{full_version()} here, {theirs} there"
            yield warn("version", text, "install the same one on all machines")
        seen = text_field(hello, "you")
        if _plain(seen) != _plain(self._me):
            yield note("path", f"it sees this machine as {seen}, not {self._me}: there is a NAT between")

    async def _ping(self) -> tuple[list[float], float]:
        """Round-trip times, and how far the peer's clock is ahead, estimated from the shortest trip as in NTP."""
        loop, trips, best = asyncio.get_running_loop(), list[float](), (float("inf"), 0.0)
        for _ in range(PINGS):
            began, clock = loop.time(), datetime.now(UTC).timestamp()
            there = number_field(await self._ask(do="ping"), "now")
            trips.append(loop.time() - began)
            best = min(best, (trips[-1], there - clock - trips[-1] / 2))
        return trips, best[1]

    async def _reverse_path(self) -> Finding:
        """Have the peer connect to the advertised address, to detect a path that works in one direction only."""
        limits = self._limits
        try:
            offered = process_addresses.offered_host(self._me, self._offer.setting)
            async with open_callback_port(offered, self._offer.ports, limits.answer) as door:
                asked = {"host": offered, "port": door.at.port, "nonce": door.nonce, "within": limits.connect}
                await send_line(self._writer, limits.answer, do="dial", **asked)
                told = text_field(await receive_line(self._reader, limits.answer + 3 * limits.connect), "dialled")
                came = await door.opened(limits.answer) if told == "ok" else False
        except UserError as error:
            return from_error("reverse path", error, "choose another address or port range")
        if came:
            return ok("reverse path", f"it reaches this machine at {door.at}, too")
        return warn(
            "reverse path",
            f"it does not reach this machine at {door.at} ({told if told != 'ok' else 'another program answers'}):"
            " workers here can connect to others, but cannot accept connections",
            "open SHOAL_PORT_RANGE in the firewall, set SHOAL_INTERFACE to an address that others reach, "
            "or join both to one VPN",
        )

    async def _packets(self) -> Finding | None:
        """A failure if small messages pass and large ones do not, which indicates an MTU problem."""
        for way, move in (("outbound", self._send), ("inbound", self._fetch)):
            await move(SMALL, self._limits.answer)
            try:
                await move(LARGE, self._limits.answer)
            except PathError as failure:
                text = f"{show_bytes(SMALL)} pass, {show_bytes(LARGE)} do not ({way}): it {failure}"
                return fail("packets", text, _MTU)
        return None

    async def _flood(self) -> Finding:
        """Measure the bandwidth in each direction. A path may pass single messages but stall under load."""
        rates: dict[str, str] = {}
        for way, move in (("outbound", self._send), ("inbound", self._fetch)):
            try:
                rates[way] = show_bandwidth(round(await move(MOST_BYTES, self._limits.flood)))
            except PathError as failure:
                text = f"single messages pass, but under load it stalls ({way}): it {failure}"
                return fail("bandwidth", text, f"if the path is not just very slow: {_MTU}")
        return ok("bandwidth", f"{rates['outbound']} outbound, {rates['inbound']} inbound (payload)")

    async def _send(self, most: float, seconds: float) -> float:
        """Upload bandwidth in bytes/s, as measured by the peer."""
        await send_line(self._writer, self._limits.answer, do="take")
        await send_chunks(self._writer, seconds, most, self._limits.answer)
        told = await receive_line(self._reader, self._limits.answer + seconds)
        return number_field(told, "nbytes") / max(number_field(told, "seconds"), 1e-9)

    async def _fetch(self, most: float, seconds: float) -> float:
        """Download bandwidth in bytes/s."""
        await send_line(self._writer, self._limits.answer, do="give", seconds=seconds, most=most)
        nbytes, took = await receive_chunks(self._reader, self._limits.answer, 4 * self._limits.answer + seconds)
        return nbytes / took

    async def _ask(self, **asked: object) -> dict[str, object]:
        await send_line(self._writer, self._limits.answer, **asked)
        return await receive_line(self._reader, self._limits.answer)


def judge_clocks(offset: float, trip: float) -> Finding:
    """Check the peer's clock `offset` in seconds, which is known to within half a round `trip`."""
    text = f"the other is {abs(offset):.3f} s {'ahead' if offset > 0 else 'behind'} (± {trip / 2:.3f} s)"
    if abs(offset) > CLOCKS_APART + trip:
        return warn("clocks", text, "synchronise both (timedatectl set-ntp true)")
    return ok("clocks", text)


def _plain(address: str) -> str:
    """`address` without its IPv6 zone or IPv4-mapped prefix."""
    return address.partition("%")[0].removeprefix("::ffff:")
