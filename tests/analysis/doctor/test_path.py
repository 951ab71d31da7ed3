"""The tester, against a listener on loopback and against other programs."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress

import pytest

from analysis.doctor.ends import ALL_OK, briefly, findings, findings_of_a_listener, listening, states
from ports import free_port
from shoal import PROTOCOL
from shoal.analysis.doctor import connection, listener
from shoal.analysis.doctor.endpoint import Endpoint
from shoal.analysis.doctor.finding import Finding
from shoal.analysis.doctor.path import judge_clocks
from shoal.core.world import World
from shoal.utils.installation import full_version

__all__ = ["briefly"]


@pytest.mark.parametrize("host", ["127.0.0.1", "127.0.0.2", "::1", "localhost"])
def test_a_good_path(host: str) -> None:
    """The two ends of a connection to 127.0.0.2 have different addresses, so it is encrypted."""
    if host == "::1" and not socket.has_dualstack_ipv6():
        pytest.skip("no IPv6 here")

    async def main() -> None:
        async with listening("127.0.0.1" if host == "localhost" else host) as (at, events):
            assert states(await findings(Endpoint(host, at.port))) == ALL_OK
            assert [(await events.get()).partition(" ")[2] for _ in range(2)] == ["connected", "is done"]

    asyncio.run(main())


@pytest.mark.parametrize(
    ("words", "text"),
    [(None, "no answer"), (b"", "the connection closed"), (b"SSH-2.0-OpenSSH_9.6\r\n", "not a Shoal peer")],
)
def test_another_program_is_a_finding(words: bytes | None, text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if words is None:
        monkeypatch.setattr(connection, "CONNECT_SECONDS", 0.05)

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(ConnectionError):
            await reader.read(-1 if words is None else 1000)
            writer.write(words or b"")
        writer.close()

    async def main() -> dict[str, Finding]:
        async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
            return await findings(Endpoint(*server.sockets[0].getsockname()))

    found = asyncio.run(main())
    assert states(found) == {"path": "fail"}
    assert text in found["path"].text and "--listen" in found["path"].mend


def test_a_mistyped_address_does_not_resolve() -> None:
    assert asyncio.run(findings(Endpoint("10.0..1", 29600)))["path"].text == "10.0..1 does not resolve"


def test_the_way_back_leads_to_the_address_and_ports_that_workers_would_use(monkeypatch: pytest.MonkeyPatch) -> None:
    def reverse_path(state: str) -> str:
        found = findings_of_a_listener()
        assert states(found) == ALL_OK | {"reverse path": state}
        return found["reverse path"].text

    port = free_port()
    monkeypatch.setenv("SHOAL_PORT_RANGE", f"{port}-{port}")
    with socket.create_server(("127.0.0.1", port)):
        assert "every port of it is taken" in reverse_path("fail")
    assert f"127.0.0.1:{port}" in reverse_path("ok")
    monkeypatch.setenv("SHOAL_INTERFACE", "127.0.0.3")
    assert "workers here offer 127.0.0.3, but it sees 127.0.0.1" in reverse_path("warn")
    monkeypatch.setenv("SHOAL_INTERFACE", "^lo,docker")
    assert "no such interface" in reverse_path("fail")


@pytest.mark.parametrize(("protocol", "state"), [(PROTOCOL, "warn"), (PROTOCOL + 1, "fail")])
def test_a_mismatch_names_both_versions(protocol: int, state: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "full_version", lambda: "9.9.9")
    monkeypatch.setattr(listener, "PROTOCOL", protocol)
    found = findings_of_a_listener()
    assert states(found) == ALL_OK | {"version": state}
    assert found["version"].text == f"{full_version()} (protocol {PROTOCOL}) here, 9.9.9 (protocol {protocol}) there"


def test_the_clock_of_the_listener_is_compared(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = listener.wall_clock
    monkeypatch.setattr(listener, "wall_clock", lambda: clock() + 1000.5)
    found = findings_of_a_listener()["clocks"]
    assert found.state == "warn" and "is 1000." in found.text and "ahead" in found.text


def test_an_unusable_answer_is_a_finding(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "wall_clock", lambda: "noon")
    found = findings_of_a_listener()["path"]
    assert found.state == "fail" and "unusable message" in found.text


@pytest.mark.system
def test_a_path_that_stalls_under_load_ends_the_test(monkeypatch: pytest.MonkeyPatch) -> None:
    async def stall(world: World, *_: object) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(listener, "receive_chunks", stall)
    monkeypatch.setattr(connection, "TEST_SECONDS", 1.0)
    assert states(findings_of_a_listener()) == ALL_OK | {"bandwidth": "fail"}


@pytest.mark.parametrize(
    ("offset", "trip", "state", "text"),
    [
        (0.2, 0.01, "ok", "0.200 s ahead (± 0.005 s)"),
        (-0.2, 0.01, "ok", "0.200 s behind"),
        (-90.0, 0.01, "warn", "90.000 s behind"),
        (1.4, 0.5, "ok", "ahead"),
        (1.6, 0.5, "warn", "ahead"),
    ],
)
def test_clocks(offset: float, trip: float, state: str, text: str) -> None:
    found = judge_clocks(offset, trip)
    assert found.state == state and text in found.text
