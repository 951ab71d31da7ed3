"""Endpoints on loopback: all that every transport does, and connections that end, cross or come back."""

from __future__ import annotations

import asyncio
import random
import socket
import threading
from contextlib import suppress

import pytest
import torch

from shoal.errors import PeerLost, UserError
from shoal.transport import URGENT
from shoal.transport.peering.address import Address
from shoal.transport.peering.connection import Connection
from shoal.transport.peering.dialing import FIRST_PAUSE
from shoal.transport.reader import Reader
from soak import some
from transport.peering.ends import PATIENCE, End, Rude, begin, ends, key, run, until
from transport.suite import TransportSuite

pytestmark = pytest.mark.system


class TestEndpoint(TransportSuite):
    name = "iroh"


async def settled(end: End) -> None:
    """Returns when `end` has met a peer, and nothing more happens to it for a moment."""
    assert (await end.told.get())[0] == "met"
    with suppress(TimeoutError):
        async with asyncio.timeout(0.05):
            raise AssertionError(await end.told.get())


@pytest.mark.parametrize("seed", some(range(40), 3))
def test_two_who_call_each_other_have_one_connection(seed: int) -> None:
    draw = random.Random(seed)

    async def test() -> None:
        async with ends("a", "b", meet=False) as peers:
            for _ in range(4):
                for name, other in draw.choice([("ab", "ba"), ("ba", "ab")]):
                    peers[name].links.seek(other, peers[other].links.address)
                    await asyncio.sleep(draw.choice([0.0, 0.0, 0.001, 0.003, 0.01]))
                await asyncio.gather(*map(settled, peers.values()))
                await asyncio.gather(peers["a"].send("b", torch.ones(3)), peers["b"].send("a", torch.ones(3)))
                await asyncio.gather(*(end.frames.get() for end in peers.values()))
                peers["a"].links.forget("b")
                peers["b"].links.forget("a")
                await asyncio.sleep(0)
                for end in peers.values():
                    assert end.frames.empty() and end.told.empty()

    run(test())


def test_who_was_lost_is_told_once_and_found_again() -> None:
    async def test() -> None:
        async with ends("a", "b") as peers:
            a = peers["a"]
            await peers["b"].links.close(5.0)
            assert await a.told.get() == ("lost", "b", "its connection closed")
            with pytest.raises(PeerLost, match="peer 'b' at step 3: its connection closed"):
                await a.send("b", torch.ones(1), step=3)
            with pytest.raises(PeerLost):
                a.links.way("b")

            peers["b"] = b = await begin("b", "a", "b")
            b.links.seek("a", a.links.address)
            assert await a.told.get() == ("met", "b", "")
            assert await b.told.get() == ("met", "a", "")
            await a.send("b", torch.ones(1))
            assert (await b.frames.get())[0] == "a"
            assert a.told.empty() and a.frames.empty()

    run(test())


def test_a_peer_whose_event_loop_is_blocked_is_still_heard() -> None:
    released = threading.Event()

    async def blocked_peer(address: str) -> None:
        b = await begin("b", "a", "b")
        b.links.seek("a", address)
        await b.frames.get()
        await b.send("a", torch.ones(1))
        released.wait(PATIENCE)
        await b.links.close(0.0)

    async def test() -> None:
        async with ends("a", known=["b"]) as peers:
            a = peers["a"]
            other = asyncio.create_task(asyncio.to_thread(run, blocked_peer(a.links.address)))
            try:
                await a.told.get()
                await a.send("b", torch.ones(1))
                await a.frames.get()
                for _ in range(3):
                    before = a.links.heard("b")
                    await a.send("b", torch.ones(1))
                    await asyncio.wait_for(until(lambda before=before: a.links.heard("b") > before), 10)
            finally:
                released.set()
                await other

    run(test())


def test_who_is_closing_lets_nobody_in(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whoever seeks it calls again at once, and would meet it and lose it a second time."""
    close = Connection.close

    async def slowly(self: Connection, grace: float) -> None:
        await close(self, grace)
        await asyncio.sleep(3 * FIRST_PAUSE + 0.2)

    async def test() -> None:
        async with ends("a", "b") as peers:
            await peers["b"].links.close(5.0)
            assert await peers["a"].told.get() == ("lost", "b", "its connection closed")
            assert peers["a"].told.empty()

    monkeypatch.setattr(Connection, "close", slowly)
    run(test())


def test_a_peer_that_died_without_a_word_takes_its_own_place() -> None:
    """The other side learns of its death when it comes back."""

    async def test() -> None:
        async with ends("a", known=["b"]) as peers:
            a = peers["a"]
            async with Rude.call("b", a) as dead:
                streams = await dead.greet()
                assert await a.told.get() == ("met", "b", "")
                b = await begin("b", "a")
                b.links.seek("a", a.links.address)
                assert await a.told.get() == ("lost", "b", "has reconnected")
                assert await a.told.get() == ("met", "b", "")
                del streams  # until here they were open
                await b.links.close(5.0)

    run(test())


def test_a_second_process_with_a_key_does_not_displace_the_first() -> None:
    async def test() -> None:
        async with ends("a", "b") as both:
            twin = await begin("b", "a")
            twin.links.seek("a", both["a"].links.address)
            while not twin.links.told("a"):
                await both["b"].send("a", torch.ones(1))
                await asyncio.sleep(0.1)
            assert twin.links.told("a") == "b is in the run already: another process has this machine's key"
            await twin.links.close(0.0)
            await both["a"].send("b", torch.ones(1))
            assert (await both["b"].frames.get())[0] == "a" and both["a"].told.empty()

    run(test())


def test_a_forwarder_that_connects_during_a_call_is_asked_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """As when a newcomer calls a relay and a member behind a router at the same moment."""
    monkeypatch.setattr("shoal.transport.peering.dialing.CALL_SECONDS", 3600.0)

    async def test() -> None:
        async with ends("hub", "host", known=["new"]) as there:
            new = await begin("new", "hub", "host")
            with socket.socket(type=socket.SOCK_DGRAM) as router:  # drops all packets
                router.bind(("127.0.0.1", 0))
                new.links.seek("host", str(Address(key("host"), ("{}:{}".format(*router.getsockname()),))))
                await asyncio.sleep(0.7)
                new.links.seek("hub", there["hub"].links.address)
                assert [(await new.told.get())[:2] for _ in range(2)] == [("met", "hub"), ("met", "host")]
            assert new.links.trouble("host") is None  # the first call did not fail
            await new.links.close(0.0)

    run(test())


def test_an_address_names_the_engines_relay_from_the_start() -> None:
    async def test() -> None:
        async with ends("a", relays=["https://127.0.0.1:9/"]) as there:
            assert Address.read(there["a"].links.address).relay == "https://127.0.0.1:9/"

    run(test())


def test_who_is_forgotten_may_come_again() -> None:
    async def test() -> None:
        async with ends("a", "b", meet=False) as peers:
            a, b = peers["a"], peers["b"]
            b.links.seek("a", a.links.address)
            assert await a.told.get() == ("met", "b", "")
            a.links.forget("b")
            with pytest.raises(PeerLost, match="was forgotten"):
                await a.send("b", torch.ones(1))
            assert [await b.told.get() for _ in range(3)] == [
                ("met", "a", ""),
                ("lost", "a", "it has ended the connection"),
                ("met", "a", ""),
            ]
            assert await a.told.get() == ("met", "b", "")

    run(test())


def resident() -> int:
    """Bytes of memory that this process has."""
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * 4096


def test_a_peer_that_does_not_read_holds_its_sender_but_not_what_is_urgent() -> None:
    big = torch.ones(8_000_000)

    async def test() -> None:
        async with ends("a", known=["b"]) as peers:
            a = peers["a"]
            async with Rude.call("b", a) as lazy:
                urgent, bulk = await lazy.greet()
                assert await a.told.get() == ("met", "b", "")
                before = resident()
                sends = [asyncio.ensure_future(a.send("b", big, step=step)) for step in range(3)]
                await a.send("b", torch.ones(5), priority=URGENT)

                async def receive(into: memoryview) -> int:
                    got = await urgent.recv().read(len(into))
                    into[: len(got)] = got
                    return len(got)

                assert (await Reader(receive).frame()).body.tensors[0].numel() == 5
                assert not any(send.done() for send in sends)
                assert resident() - before < 16e6
                left = big.numel() * 4 * len(sends)
                while left > 0:
                    left -= len(await bulk.recv().read(1 << 20))
                await asyncio.gather(*sends)

    run(test())


def test_a_relay_of_the_engine_that_does_not_answer_keeps_nobody_from_meeting() -> None:
    async def test() -> None:
        async with ends("a", "b", relays=["https://relay.invalid"]):
            pass
        with pytest.raises(UserError, match="not a relay URL"):
            await begin("c", relays=["relay"])

    run(test())


def test_a_port_that_is_taken_and_an_address_that_is_none_are_refused() -> None:
    async def test() -> None:
        async with ends("a") as peers:
            taken = peers["a"].links.address.split("@")[1].split(",")[0]
            with pytest.raises(UserError, match=f"cannot listen at {taken}"):
                await begin("b", listen=taken)
            with pytest.raises(ValueError, match="not a peer address"):
                peers["a"].links.seek("b", "oslo:4500")

    run(test())
