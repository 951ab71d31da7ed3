"""The listener, against testers that misbehave."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest
import torch

from analysis.doctor.ends import ALL_OK, briefly, findings, listening, states
from shoal.analysis.doctor import connection, listener
from shoal.analysis.doctor.connection import CALL_BACK, INBOUND, LISTENER, NOTE, OUTBOUND, VERSION, Side, run_test
from shoal.analysis.doctor.endpoint import Endpoint
from shoal.analysis.doctor.listener import serve
from shoal.analysis.probe.bandwidth import CHUNK, FIRST_BYTES, LARGEST_BYTES, STEER, send_chunks
from shoal.analysis.probe.messages import hear, tell
from shoal.analysis.probe.ping import PING
from shoal.core.world import Tag, World, dense
from shoal.errors import PeerError, UserError
from shoal.transport import LIMITS

__all__ = ["briefly"]

Tester = Callable[[World], Awaitable[None]]


def after(tester: Tester) -> str:
    """What the listener says at the end of `tester`. It must then pass an ordinary test."""

    async def main() -> str:
        async with listening() as (at, events):
            with suppress(PeerError):
                await run_test(Side(address=(at.host, at.port)), lambda world, *_: tester(world))
            assert await events.get() == "127.0.0.1 connected"
            last = await events.get()
            assert states(await findings(at)) == ALL_OK
            return last

    return asyncio.run(main())


async def ask_for_call(world: World, **asked: object) -> None:
    await tell(world, LISTENER, PING, 0, {"last": True})
    await tell(world, LISTENER, NOTE, CALL_BACK, {"round_trip": 0.001, **asked})


def test_a_tester_learns_only_the_version_and_no_text_of_an_error() -> None:
    async def tester(world: World) -> None:
        assert set(await hear(world, LISTENER, NOTE, VERSION, within=30)) == {"version", "protocol", "you"}
        await ask_for_call(world, port="ssh")
        with pytest.raises(PeerError, match=r"its own log says why$"):
            await hear(world, LISTENER, NOTE, CALL_BACK, within=30)

    assert "unusable message" in after(tester)


def test_privileged_ports_are_not_called_back() -> None:
    async def tester(world: World) -> None:
        await ask_for_call(world, port=22)
        answers.append(await hear(world, LISTENER, NOTE, CALL_BACK, within=30))

    answers = []
    after(tester)
    assert "below 1024" in answers[0]["failure"]


@pytest.mark.system
@pytest.mark.parametrize(("count", "size"), [(201, 0), (2, 10**6)])
def test_what_a_tester_sends_is_bounded(count: int, size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    async def tester(world: World) -> None:
        for _ in range(count):
            await world.send(LISTENER, Tag("unasked"), dense(torch.zeros(size, dtype=torch.uint8)))
        with suppress(PeerError):
            await world.recv(Tag("never"), source=LISTENER)
        monkeypatch.setattr(connection, "MOST_FRAMES", usual[0])
        monkeypatch.setattr(connection, "MOST_BYTES", usual[1])

    usual = connection.MOST_FRAMES, connection.MOST_BYTES
    monkeypatch.setattr(connection, "MOST_FRAMES", 200)
    monkeypatch.setattr(connection, "MOST_BYTES", 1.5e6)
    assert "sent more than a test needs" in after(tester)


def test_an_oversized_frame_ends_the_test(monkeypatch: pytest.MonkeyPatch) -> None:
    async def tester(world: World, *_: str) -> None:
        await hear(world, LISTENER, NOTE, VERSION, within=30)
        await world.send(LISTENER, Tag("unasked"), dense(torch.zeros(LARGEST_BYTES + 1, dtype=torch.uint8)))

    async def main() -> list[str]:
        async with listening() as (at, events):
            monkeypatch.setattr(connection, "_FRAME_LIMITS", LIMITS)  # the listener already has its own
            with suppress(PeerError):
                await run_test(Side(address=(at.host, at.port)), tester)
            return [await events.get(), await events.get()]

    assert "sent a malformed frame" in asyncio.run(main())[-1]


@pytest.mark.system
def test_a_tester_cannot_ask_for_huge_chunks() -> None:
    async def tester(world: World) -> None:
        await ask_for_call(world, port=None)
        await send_chunks(world, LISTENER, OUTBOUND, 0.001, listener.SETTINGS)
        await tell(world, LISTENER, STEER, INBOUND, {"size": 2 * LARGEST_BYTES, "stop": False})
        while sizes[-1] == FIRST_BYTES:
            sizes.append((await world.recv(Tag(CHUNK, INBOUND), source=LISTENER)).body.nbytes)

    sizes = [FIRST_BYTES]
    after(tester)
    assert sizes[-1] == LARGEST_BYTES


def test_one_tester_at_a_time_and_a_silent_connection_holds_up_nobody() -> None:
    async def main() -> None:
        async def first(world: World, *_: str) -> None:
            busy = (await findings(at))["path"]
            assert busy.state == "fail" and "one tester at a time" in busy.mend

        async with listening() as (at, events):
            _, silent = await asyncio.open_connection(at.host, at.port)
            await run_test(Side(address=(at.host, at.port)), first)
            assert await events.get() == "127.0.0.1 connected"
            await events.get()
            assert states(await findings(at)) == ALL_OK
            silent.close()

    asyncio.run(main())


@pytest.mark.system
def test_it_ends_by_itself_even_with_a_tester_at_work() -> None:
    async def main() -> None:
        ready = asyncio.Future[Endpoint]()
        server = asyncio.create_task(
            serve(Endpoint("127.0.0.1", 0), lasting=1.0, on_ready=ready.set_result, on_event=lambda _: None)
        )
        at = await ready
        with pytest.raises(PeerError, match="was interrupted"):
            await run_test(Side(address=(at.host, at.port)), lambda world, *_: asyncio.sleep(30))
        await asyncio.wait_for(server, 20)

    asyncio.run(main())


def test_a_taken_port_and_an_address_of_another_machine_are_refused() -> None:
    async def main() -> None:
        async with listening() as (taken, _):
            for at in (taken, Endpoint("198.51.100.7", 0)):
                with pytest.raises(UserError, match="cannot listen"):
                    await serve(at, on_ready=lambda _: None, on_event=lambda _: None)

    asyncio.run(main())
