"""Downloads whose sources stall, are cut off or leave, in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from unittest import mock

import pytest

from lobbies import Run
from shoal.club.hub_mirror import HubMirror
from shoal.errors import PeerLost
from shoal.hub import repositories
from shoal.hub.pieces import PIECE_BYTES, Artifact
from shoal.hub.transfer_rate import RateMeter
from shoal.simulation.virtual.clock import VirtualLoop
from shoal.transport import Frame
from shoal.transport.peering.downloads import PATIENCE_S, STALL_S, Stalled
from shoal.transport.peering.lobby import Lobby
from shoal.transport.peering.piece_requests import LONGEST_PAUSE_S

PIECES = 6
CONTENT = b"".join(bytes([number]) * PIECE_BYTES for number in range(PIECES))
ARTIFACT = Artifact.of(CONTENT)
OUTAGE_S = 120.0


def now() -> float:
    return asyncio.get_running_loop().time()


@dataclass
class Scene:
    """A guest, and a host that has `CONTENT`. `screen` has the guest's progress lines."""

    run: Run
    host: Lobby
    guest: Lobby
    screen: list[str] = field(default_factory=list)

    async def fetch(self, after_first_piece: Callable[[], None] = lambda: None) -> bytes:
        meter = RateMeter()
        pending = [after_first_piece]

        def progress(done: int, total: int) -> None:
            self.screen.append(str(meter.update(done, total, now())))
            if done and pending:
                pending.pop()()

        return await self.guest.downloader.fetch_bytes(ARTIFACT, most=1e9, progress=progress)

    def ignore_requests(self, seconds: float) -> None:
        take = self.host.downloader.take
        until = now() + seconds
        self.host.downloader.take = lambda peer, frame: take(peer, frame) if now() >= until else None

    def cut(self, seconds: float) -> None:
        pair = (self.host.me, self.guest.me)
        self.run.cables.cut(*pair)
        asyncio.get_running_loop().call_later(seconds, self.run.cables.heal, *pair)

    def lose_direct_path(self, seconds: float) -> None:
        until = now() + seconds
        self.guest.way = lambda peer: mock.Mock(public_relay=now() < until)


def play(script: Callable[[Scene], Awaitable[None]]) -> None:
    async def in_this_thread(function: Callable[..., object], *arguments: object) -> object:
        return function(*arguments)

    async def main() -> None:
        run = Run()
        host = await run.peer("host")
        run.shelves[host.me].put(CONTENT)
        scene = Scene(run, host, await run.peer("guest", "guest"))
        await asyncio.sleep(0)  # they meet
        await script(scene)
        await run.close()

    with mock.patch.object(asyncio, "to_thread", in_this_thread):
        loop = VirtualLoop()
        try:
            loop.run_until_complete(main())
        finally:
            loop.close()


@pytest.mark.parametrize("fault", [Scene.ignore_requests, Scene.cut])
def test_a_download_outlasts_an_outage_of_its_only_source_and_shows_it(fault: Callable[[Scene, float], None]) -> None:
    async def script(scene: Scene) -> None:
        assert await scene.fetch(lambda: fault(scene, OUTAGE_S)) == CONTENT
        assert OUTAGE_S <= now() <= OUTAGE_S + PATIENCE_S + LONGEST_PAUSE_S
        assert any(line.endswith(" of 1.57 MB, stalled for 1:50; still trying") for line in scene.screen)
        assert "stalled" not in scene.screen[0] + scene.screen[-1]

    play(script)


@pytest.mark.parametrize("fault", [Scene.ignore_requests, Scene.cut])
def test_an_endless_outage_ends_with_the_source_and_what_to_do(fault: Callable[[Scene, float], None]) -> None:
    async def script(scene: Scene) -> None:
        with pytest.raises(PeerLost, match=rf"^nothing has arrived from {scene.host.me} for 6:00; .* repeat `shoal j"):
            await scene.fetch(lambda: fault(scene, 10 * STALL_S))
        assert now() == pytest.approx(STALL_S, abs=2)

    play(script)


def test_a_host_that_has_left_is_not_waited_for_as_long() -> None:
    async def script(scene: Scene) -> None:
        await scene.host.close(0)
        with pytest.raises(PeerLost, match=r"^every member has been gone .* is the run still going"):
            await scene.fetch()
        assert now() == pytest.approx(PATIENCE_S, abs=2)

    play(script)


def test_pieces_that_each_take_longer_than_a_request_may_still_count() -> None:
    async def script(scene: Scene) -> None:
        send = scene.host.downloader._give
        uplink = asyncio.Lock()

        async def send_slowly(peer: str, frame: Frame) -> None:
            async with uplink:
                await asyncio.sleep(3 * PATIENCE_S + 3)
                await send(peer, frame)

        scene.host.downloader._give = send_slowly
        assert await scene.fetch() == CONTENT
        assert now() > STALL_S

    play(script)


def test_a_member_that_lacked_the_pieces_is_asked_again_while_their_holder_stalls() -> None:
    async def script(scene: Scene) -> None:
        friend = await scene.run.peer("friend")
        scene.ignore_requests(10 * STALL_S)
        asyncio.get_running_loop().call_later(10, scene.run.shelves[friend.me].put, CONTENT)
        assert await scene.fetch() == CONTENT
        assert now() < 2 * PATIENCE_S

    play(script)


def test_weights_wait_for_a_direct_path_that_was_lost() -> None:
    async def script(scene: Scene) -> None:
        arrivals = list[float]()

        def put(number: int, piece: memoryview) -> None:
            if not arrivals:
                scene.lose_direct_path(OUTAGE_S)
            arrivals.append(now())

        no_hub = mock.AsyncMock(is_expected=False)
        await scene.guest.downloader.fetch_pieces(ARTIFACT, range(PIECES), put, no_hub)
        assert len(arrivals) == PIECES and arrivals[-1] >= OUTAGE_S

    play(script)


@pytest.mark.parametrize("outage_s", [OUTAGE_S, 10 * STALL_S])
def test_the_hub_as_the_only_source_is_waited_for_until_the_deadline(outage_s: float) -> None:
    async def read(numbers: range):
        for number in numbers:
            if number and now() < outage_s:
                raise repositories.Unavailable("the Hub cannot be reached") from ConnectionError()
            yield CONTENT[number * PIECE_BYTES : (number + 1) * PIECE_BYTES]

    async def script(scene: Scene) -> None:
        await scene.host.close(0)
        mirror = HubMirror(mock.Mock(read_from_hub=lambda name, numbers: read(numbers)), "model.safetensors")
        put = mock.Mock()
        fetch = scene.guest.downloader.fetch_pieces(ARTIFACT, range(PIECES), put, mirror)
        if outage_s < STALL_S:
            await fetch
            assert [call.args[0] for call in put.call_args_list] == [*range(PIECES)]
        else:
            with pytest.raises(Stalled, match="nothing has arrived from the Hub for 6:00"):
                await fetch

    pytest.importorskip("huggingface_hub", reason="needs shoal[hf]")
    with mock.patch("shoal.club.hub_mirror._in_thread", lambda pieces: pieces):
        play(script)
