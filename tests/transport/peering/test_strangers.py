"""Unknown and misbehaving clients are refused quickly and cheaply, with one log line."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from shoal.transport.frame import MAGIC, PREFIX
from shoal.transport.peering import accepting, engine, handshake
from transport.peering.ends import WORD, End, Rude, begin, ends, run, until


async def hung_up(rude: Rude) -> str:
    """How the connection was ended, and that nothing was said."""
    return (await rude.connection.closed()).rpartition("(code ")[2]


async def note(end: End) -> str:
    """The line about a caller, without its place."""
    line = (await until(lambda: end.notes)).pop()
    assert line.startswith("a caller at ") and not end.notes
    return line.partition(" was ")[2]


@pytest.mark.parametrize(
    ("name", "word", "told", "noted"),
    [
        ("b", b"please", b"", "not let in: does not know the word"),
        ("mallory", WORD, b"ask the host", "not let in: is not expected"),
    ],
)
def test_a_stranger_is_refused_and_learns_what_the_door_tells(name: str, word: bytes, told: bytes, noted: str) -> None:
    async def test() -> None:
        async with ends("a", known=["b"]) as peers:
            async with Rude.call(name, peers["a"]) as stranger:
                _, answer = await stranger.ask(word)
                assert (answer.verdict, answer.greeting) == (handshake.REFUSED, told)
                assert (answer.instance, answer.number, answer.seen) == (bytes(8), 0, "")
            assert await note(peers["a"]) == noted
            assert peers["a"].told.empty()

    run(test())


def test_who_is_refused_knows_why(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test() -> None:
        async with ends("a", "b", meet=False) as peers:
            stranger = await begin("mallory", "a", "b", "c")
            stranger.links.seek("a", peers["a"].links.address)
            told = await until(lambda: stranger.links.trouble("a"))
            assert told == "it does not let this peer in: ask the host"
            assert stranger.links.trouble("b") is None
            await stranger.links.close(0)

            peers["a"].links.seek("c", peers["b"].links.address)
            assert await until(lambda: peers["a"].links.trouble("c")) == "the peer at that address is 'b'"

    run(test())


@pytest.mark.parametrize("words", [None, b"", b"GET / HTTP/1.1\r\n\r\n" * 2, b"SHLP" + bytes(12) + b"\xff" * 4])
def test_who_says_nothing_or_nonsense_is_hung_up_on(monkeypatch: pytest.MonkeyPatch, words: bytes | None) -> None:
    monkeypatch.setattr(accepting, "GREETING_SECONDS", 0.3)

    async def test() -> None:
        async with ends("a", known=["b"]) as peers:
            async with Rude.call("b", peers["a"]) as silent:
                if words is not None:
                    stream = await silent.connection.open_bi()
                    await stream.send().write_all(words)
                assert await hung_up(silent) == "4)"
            assert await note(peers["a"]) == (
                "not let in: it is not a Shoal peer" if words else "disconnected: no handshake within 0.3 s"
            )

    run(test())


def test_who_sends_much_before_it_is_let_in_is_hung_up_on() -> None:
    async def test() -> None:
        async with ends("a") as peers, Rude.call("b", peers["a"]) as loud:

            async def flood() -> None:
                stream = await loud.connection.open_bi()
                while True:
                    await stream.send().write_all(bytes(100_000))

            floods = [asyncio.ensure_future(flood()) for _ in range(5)]
            assert await hung_up(loud) == "4)"
            await asyncio.gather(*floods, return_exceptions=True)

    run(test())


def test_many_callers_at_once_are_turned_away(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(accepting, "PENDING_CALLERS", 1)

    async def test() -> None:
        async with ends("a", known=["b"]) as peers, Rude.call("b", peers["a"]) as first:
            with pytest.raises(engine.iroh().IrohError) as raised:
                async with Rude.call("c", peers["a"]):
                    pass
            assert "refused" in engine.said(raised.value)
            await first.greet()
            assert await peers["a"].told.get() == ("met", "b", "")

    run(test())


HEADER = b'{"p":"message","t":["x",0,[]],"c":"","n":0,"x":[["float32",[%s]]]}'
NONSENSE: dict[str, tuple[bytes, str]] = {
    "a malformed frame": (b"GET / HTTP/1.1\r\n", "starts with b'GET '"),
    "long header": (PREFIX.pack(MAGIC, 2**31, 0), "announces a header of 2147483648"),
    "long payload": (PREFIX.pack(MAGIC, 9, 2**50), "a payload of 1125899906842624 bytes"),
    "no JSON": (PREFIX.pack(MAGIC, 9, 0) + bytes(9), "header: Invalid JSON"),
    "other size": (PREFIX.pack(MAGIC, len(HEADER), 9) + HEADER.replace(b"%s", b"77"), "tensors of 308 bytes in"),
}


@pytest.mark.parametrize("what", NONSENSE)
def test_a_member_that_sends_no_frame_is_hung_up_on(what: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Before memory is taken for what it announces."""
    words, why = NONSENSE[what]

    def empty(*arguments: Any, **options: Any) -> None:
        raise AssertionError("memory was taken")

    async def test() -> None:
        async with ends("a", known=["b"]) as peers, Rude.call("b", peers["a"]) as rude:
            _, bulk = await rude.greet()
            assert await peers["a"].told.get() == ("met", "b", "")
            monkeypatch.setattr("torch.empty", empty)
            await bulk.send().write_all(words)
            event, peer, reason = await peers["a"].told.get()
            assert (event, peer) == ("lost", "b")
            assert reason.startswith("sent a malformed frame: ") and why in reason and "\n" not in reason
            assert await hung_up(rude) == "2)"

    run(test())
