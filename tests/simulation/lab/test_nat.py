"""Home routers: what passes them, with right checksums, and two that let a pair of hosts meet or don't."""

from __future__ import annotations

import socket
import struct

import pytest

from shoal.errors import UserError
from shoal.simulation import lab as labs
from shoal.simulation.lab.nat import IDLE_S, Router, outside, routers
from simulation.lab.hosts import make, said, serving

HOME, ROUTER, A, B = (socket.inet_aton(at) for at in ("10.77.0.1", "10.77.1.1", "10.77.0.2", "10.77.0.3"))


def checksum(data: bytes) -> int:
    """RFC 1071, from scratch; 0 over data that holds its own."""
    total = sum(struct.unpack(f"!{(len(data) + 1) // 2}H", data + b"\0" * (len(data) % 2)))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return ~total & 0xFFFF


def packet(src: bytes, dst: bytes, protocol: int, sport: int, dport: int, text: bytes = b"abc", ping: int = 8) -> bytes:
    """A whole IPv4 packet. For a ping, `sport` is the identifier."""
    if protocol == 1:
        body = struct.pack("!BBHHH", ping, 0, 0, sport, 1) + text
    elif protocol == 6:
        body = struct.pack("!HHIIBBHHH", sport, dport, 7, 8, 5 << 4, 16, 99, 0, 0) + text
    else:
        body = struct.pack("!HHHH", sport, dport, 8 + len(text), 0) + text
    pseudo = b"" if protocol == 1 else src + dst + struct.pack("!BBH", 0, protocol, len(body))
    at = {1: 2, 6: 16, 17: 6}[protocol]
    body = body[:at] + struct.pack("!H", checksum(pseudo + body)) + body[at + 2 :]
    head = struct.pack("!BBHHHBBH", 0x45, 0, 20 + len(body), 7, 0, 64, protocol, 0) + src + dst
    return head[:10] + struct.pack("!H", checksum(head)) + head[12:] + body


def read(whole: bytes | None) -> tuple[bytes, bytes, int, int]:
    """Addresses and ports of a packet whose checksums are right."""
    assert whole is not None
    head, body = whole[:20], whole[20:]
    assert checksum(head) == 0
    assert checksum((b"" if head[9] == 1 else head[12:20] + struct.pack("!BBH", 0, head[9], len(body))) + body) == 0
    at = 4 if head[9] == 1 else 0
    return head[12:16], head[16:20], *struct.unpack("!HH", body[at : at + 4])


@pytest.mark.parametrize("protocol", [6, 17])
def test_a_home_router_keeps_one_port_and_lets_in_only_who_was_called(protocol: int) -> None:
    router = Router("home", HOME, ROUTER)
    source, to, port, _ = read(router.leave(packet(HOME, A, protocol, 5000, 80), 0.0))
    assert (source, to) == (ROUTER, A) and port != 5000
    assert read(router.leave(packet(HOME, B, protocol, 5000, 80), 0.0))[2] == port
    assert read(router.leave(packet(HOME, A, protocol, 5001, 80), 0.0))[2] != port

    assert read(router.enter(packet(A, ROUTER, protocol, 80, port), 1.0)) == (A, HOME, 80, 5000)
    assert router.enter(packet(A, ROUTER, protocol, 81, port), 1.0) is None
    assert router.enter(packet(A, ROUTER, protocol, 80, 5000), 1.0) is None
    assert router.enter(packet(A, ROUTER, protocol, 80, port), IDLE_S + 1) is None
    assert router.enter(packet(B, ROUTER, 23 - protocol, 80, port), 1.0) is None


def test_a_symmetric_router_has_a_port_for_each_place() -> None:
    router = Router("symmetric", HOME, ROUTER)
    ports = {read(router.leave(packet(HOME, to, 17, 5000, there), 0.0))[2] for to in (A, B) for there in (80, 81)}
    assert len(ports) == 4
    again = read(router.leave(packet(HOME, A, 17, 5000, 80), 9.0))[2]
    assert again in ports
    assert router.enter(packet(B, ROUTER, 17, 80, again), 9.0) is None
    assert read(router.enter(packet(A, ROUTER, 17, 80, again), 9.0)) == (A, HOME, 80, 5000)


def test_a_ping_comes_back_and_what_has_no_port_does_not_pass() -> None:
    router = Router("home", HOME, ROUTER)
    *_, number, _ = read(router.leave(packet(HOME, A, 1, 77, 0), 0.0))
    answer = packet(A, ROUTER, 1, number, 0, ping=0)
    assert read(router.enter(answer, 0.1))[2] == 77
    assert router.enter(packet(B, ROUTER, 1, number, 0, ping=0), 0.1) is None
    whole = packet(HOME, A, 17, 1, 2)
    for bad in (whole[:6] + b"\x20" + whole[7:], packet(B, A, 17, 1, 2), b"\x60" + bytes(60), whole[:27], b""):
        assert router.leave(bad, 0.0) is None


def test_ports_are_used_again_when_nobody_remembers_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shoal.simulation.lab.nat.PORTS", 2)
    router = Router("home", HOME, ROUTER)
    first = read(router.leave(packet(HOME, A, 17, 1, 80), 0.0))[2]
    second = read(router.leave(packet(HOME, A, 17, 2, 80), 100.0))[2]
    assert read(router.leave(packet(HOME, A, 17, 3, 80), 130.0))[2] == first
    assert read(router.enter(packet(A, ROUTER, 17, 80, first), 131.0))[3] == 3
    assert read(router.enter(packet(A, ROUTER, 17, 80, second), 131.0))[3] == 2
    assert read(router.leave(packet(HOME, A, 17, 1, 80), 300.0))[2] == second


def test_a_router_is_named_by_its_host_and_kind() -> None:
    assert routers(["a", "b=symmetric"], ["a", "b"]) == (("a", "home"), ("b", "symmetric"))
    with pytest.raises(UserError, match="no such host, got 'c'"):
        routers(["c"], ["a"])
    with pytest.raises(UserError, match="kind of router, got 'cone'; one of home, symmetric"):
        routers(["a=cone"], ["a"])


LISTEN = """
import socket, sys
with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as s:
    s.bind(("", 9)); s.settimeout(5)
    print("ready", flush=True)
    while True:
        text, place = s.recvfrom(100)
        s.sendto(repr(place).encode(), place)
"""
ASK = """
import socket, sys
for host in sys.argv[2:]:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as s:
        s.settimeout(float(sys.argv[1]))
        s.sendto(b"hello", (host, 9))
        try: print(s.recv(100).decode())
        except (TimeoutError, ConnectionRefusedError): print("silence")
"""


@pytest.mark.system
def test_a_host_behind_a_router_can_call_and_cannot_be_called(own_labs: None) -> None:
    with labs.up(make(2), labs.Settings(routers=(("h-0", "home"),))) as lab:
        (home, _), (far, _) = lab.addresses["h-0"], lab.addresses["h-1"]
        with serving(lab, "h-1", LISTEN):
            assert said(lab, "h-0", ASK, "5", far).startswith(f"('{outside(home)}', ")
        with serving(lab, "h-0", LISTEN):
            assert said(lab, "h-1", ASK, "0.2", home, outside(home)).split() == ["silence", "silence"]
