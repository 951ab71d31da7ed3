"""What two peers agree on, without an engine: crossing calls, addresses, and bytes in pieces."""

from __future__ import annotations

import ctypes
import itertools
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest

from shoal.transport.peering import engine
from shoal.transport.peering.address import Address
from shoal.transport.peering.connection import PIECE_BYTES, Rate, pieces
from shoal.transport.peering.handshake import Calls, Hello, PeerStatus

A, B = bytes(32), b"\1" * 32


@pytest.mark.parametrize("order", list(itertools.permutations(["A calls", "B calls", "A hears", "B hears"])))
def test_of_two_calls_exactly_one_counts(order: tuple[str, ...]) -> None:
    """Whatever happens first: each side hears the other's call after that was made."""
    if order.index("A calls") > order.index("B hears") or order.index("B calls") > order.index("A hears"):
        return
    calls = {"A": Calls(A), "B": Calls(B)}
    keys, said, stand = {"A": A, "B": B}, dict[str, Hello | None](), list[str]()
    for event in order:
        me, what = event.split()
        other = "B" if me == "A" else "A"
        if what == "calls":
            said[me] = None if stand else calls[me].hello(keys[other], b"")
        elif (hello := said[other]) is not None and not calls[me].crosses(keys[other], hello, None):
            calls[me].begin(keys[other])
            stand.append(other)
    assert len(stand) == 1


def test_who_calls_again_has_lost_the_connection_unless_it_did_not_know_of_it() -> None:
    mine = Calls(B)
    stands = PeerStatus(mine=True, instance=b"process1", number=2)

    def crosses(answered: int, instance: bytes = b"process1", standing: PeerStatus | None = stands) -> bool:
        return mine.crosses(A, Hello(instance=instance, answered=answered, greeting=b""), standing)

    assert crosses(1) and not crosses(2)
    assert not crosses(0, instance=b"process2")
    assert not crosses(0, standing=PeerStatus(mine=False, instance=b"process1", number=2))


def test_nobody_is_called_while_it_is_answered() -> None:
    calls = Calls(A)
    assert calls.begin(B) == 1
    assert calls.hello(B, b"") is None
    calls.end(B)
    hello = calls.hello(B, b"hi")
    assert hello is not None and (hello.answered, hello.greeting) == (1, b"hi")


def test_an_address_is_what_was_written() -> None:
    where = Address(B, ("1.2.3.4:80", "[fd77::1]:4500", "oslo:80"), "https://relay.example/")
    assert Address.read(str(where)) == where
    assert str(Address(B)) == "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE@"
    many = Address(B, tuple(f"1.2.3.4:{port}" for port in range(1, 99)))
    assert len(Address.read(str(many)).places) == 8


KEY = str(Address(B))


@pytest.mark.parametrize(
    "text",
    [
        *("", "@", "AQEB@", KEY[:-1], "é" + KEY, KEY[:-2] + "@1.2.3.4:80", KEY + "os lo:80", KEY + "1.2.3.4"),
        *(KEY + "1.2.3.4:0", KEY + "1.2.3.4:70000", KEY + "0.0.0.0:80", KEY + "224.0.0.1:80", KEY + "169.254.0.1:80"),
        *(KEY + "[fe80::1]:80", KEY + "1.2.3.4:80," * 9, KEY + "https://a,https://b", KEY + "," * 3000),
    ],
)
def test_what_is_no_address_is_refused(text: str) -> None:
    with pytest.raises(ValueError):
        Address.read(text)


def test_small_parts_are_joined_and_large_ones_cut() -> None:
    parts = [b"a" * 10, b"b" * 20, b"c" * (2 * PIECE_BYTES + 5), b"d", b"e" * 560_000, b"f" * 480_000, b"g" * 48_000]
    made = list(pieces([memoryview(part) for part in parts]))
    assert b"".join(made) == b"".join(parts)
    assert [len(piece) for piece in made] == [30, PIECE_BYTES, PIECE_BYTES, 5, 1, 560_000, 480_000, 48_000]


def test_a_rate_forgets() -> None:
    rate = Rate(0.0)
    for second in range(100):
        rate.add(1000, second)
    assert rate.get(99.0) == pytest.approx(1000, rel=0.15)
    assert rate.get(130.0) < 5


def binding(write: Any) -> ModuleType:
    """A library's module whose buffers are written by `write`."""
    return SimpleNamespace(_UniffiRustBufferBuilder=type("Builder", (), {"write": write, "_reserve": write}))  # type: ignore


def test_an_unknown_binding_stays_as_it_is() -> None:
    def write(self: Any, value: bytes) -> None: ...

    other = binding(write)
    assert not engine.hasten(other)
    assert other._UniffiRustBufferBuilder.write is write
    assert not engine.hasten(SimpleNamespace())  # type: ignore


def test_the_engine_takes_any_bytes() -> None:
    from shoal.transport.peering.engine import iroh

    iroh()
    from iroh import iroh_ffi

    assert iroh_ffi._UniffiRustBufferBuilder.write is engine._write
    builder = iroh_ffi._UniffiRustBufferBuilder()
    for part in (b"", b"abc", bytearray(b"de"), memoryview(b"f" * 100_000)):
        builder.write(part)
    buffer = builder.finalize()
    try:
        assert ctypes.string_at(buffer.data, buffer.len) == b"abcde" + b"f" * 100_000
    finally:
        buffer.free()
