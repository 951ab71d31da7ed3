from __future__ import annotations

import asyncio
import base64
import hashlib
import random
from pathlib import Path

import pytest

from lobbies import Run
from shoal.errors import PeerLost, UserError
from shoal.hub.pieces import PIECE_BYTES, Artifact
from shoal.transport.peering.downloads import ArtifactStore
from shoal.transport.peering.piece_requests import LEAST_WINDOW, WINDOW, Download

CONTENT = random.Random(0).randbytes(40 * PIECE_BYTES + 1234)
PARCEL = Artifact.of(CONTENT)


def test_a_parcel_is_named_by_its_content(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(CONTENT)
    assert Artifact.of(tmp_path / "file") == PARCEL
    assert PARCEL.size == len(CONTENT)
    assert len(PARCEL.hashes) == 41
    assert PARCEL.hashes[40] == hashlib.sha256(CONTENT[-1234:]).digest()
    assert PARCEL.name == hashlib.sha256(b"".join(PARCEL.hashes)).hexdigest()
    assert Artifact.of(b"").hashes == []


@pytest.mark.parametrize("change", [{"size": 1}, {"pieces": ""}, {"pieces": base64.b64encode(bytes(33)).decode()}])
def test_hashes_that_do_not_fit_the_size_are_refused(change: dict[str, object]) -> None:
    with pytest.raises(ValueError, match="bytes of hashes for a file of"):
        PARCEL.model_copy(update=change).hashes  # noqa: B018


def test_a_shelf_has_nothing_else(tmp_path: Path) -> None:
    shelf, name = ArtifactStore(), PARCEL.name
    (tmp_path / "file").write_bytes(CONTENT)
    shelf.put(tmp_path / "file")
    assert shelf.piece(name, 1) == CONTENT[PIECE_BYTES : 2 * PIECE_BYTES]
    assert shelf.piece(name, 40) == CONTENT[-1234:]
    assert [shelf.piece(name, 41), shelf.piece(name, -1), shelf.piece("../file", 0)] == [b""] * 3
    (tmp_path / "file").unlink()
    assert shelf.piece(name, 0) == b""


@pytest.mark.system
def test_it_comes_from_all_who_have_it(tmp_path: Path) -> None:
    async def test() -> None:
        run = Run()
        hosts = [await run.peer(f"host-{n}") for n in range(3)]
        for host in hosts[:2]:
            run.shelves[host.me].put(CONTENT)
        guest = await run.peer("guest", "guest")
        seen = list[int]()
        await guest.downloader.fetch(PARCEL, tmp_path / "got", most=1e9, progress=lambda done, of: seen.append(done))
        assert (tmp_path / "got").read_bytes() == CONTENT
        assert not (tmp_path / "got.part").exists()
        assert seen == sorted(seen) and seen[0] == 0 and seen[-1] == len(CONTENT)
        heard = [run.lobbies[guest.me].heard(host.me) for host in hosts]
        assert min(heard[:2]) >= len(CONTENT) / 8
        assert heard[2] < 10_000
        assert await guest.downloader.fetch_bytes(PARCEL, most=1e9) == CONTENT
        await run.close()

    asyncio.run(test())


@pytest.mark.system
def test_a_dead_member_is_replaced_and_what_came_stays(tmp_path: Path) -> None:
    async def test() -> None:
        run = Run()
        first = await run.peer("first")
        run.shelves[first.me].put(CONTENT)
        guest, parted = await run.peer("guest", "guest"), asyncio.Event()

        def cut(done: int, of: int) -> None:
            if done > PIECE_BYTES:
                run.cables.cut(first.me, guest.me)
                parted.set()

        fetching = asyncio.create_task(guest.downloader.fetch(PARCEL, tmp_path / "got", most=1e9, progress=cut))
        await parted.wait()
        second = await run.peer("second")
        run.shelves[second.me].put(CONTENT)
        await fetching
        assert (tmp_path / "got").read_bytes() == CONTENT
        assert guest.heard(second.me) < len(CONTENT) - PIECE_BYTES
        await run.close()

    asyncio.run(test())


@pytest.mark.system
def test_two_workers_of_one_machine_may_fetch_the_same(tmp_path: Path) -> None:
    async def test() -> None:
        run = Run()
        host = await run.peer("host")
        run.shelves[host.me].put(CONTENT)
        guests = [await run.peer(name, "guest") for name in ("one", "two")]
        await asyncio.gather(*(guest.downloader.fetch(PARCEL, tmp_path / "got", most=1e9) for guest in guests))
        assert (tmp_path / "got").read_bytes() == CONTENT
        await run.close()

    asyncio.run(test())


@pytest.mark.parametrize(("pieces_per_s", "window"), [(0.5, LEAST_WINDOW + 1), (4, LEAST_WINDOW + 4), (100, WINDOW)])
def test_a_member_is_asked_for_what_it_sends_in_a_second(pieces_per_s: float, window: int) -> None:
    download = Download(PARCEL.name, PARCEL.hashes, lambda number, piece: None, dict.fromkeys(range(41)))
    download.arrivals["member"].extend(number / pieces_per_s for number in range(-99, 1))
    while download.has_room("member", 0.0):
        download.asked[download.next_for("member", 0.0)]["member"] = 0.0
    assert download.load("member") == window


def test_a_download_goes_on_where_it_was_broken_off(tmp_path: Path) -> None:
    async def test() -> None:
        run = Run()
        host = await run.peer("host")
        run.shelves[host.me].put(CONTENT)
        guest = await run.peer("guest", "guest")
        damaged = CONTENT[: 3 * PIECE_BYTES] + b"\0" + CONTENT[3 * PIECE_BYTES + 1 : 39 * PIECE_BYTES]
        (tmp_path / "got.part").write_bytes(damaged)
        await guest.downloader.fetch(PARCEL, tmp_path / "got", most=1e9)
        assert (tmp_path / "got").read_bytes() == CONTENT
        assert 2 * PIECE_BYTES < guest.heard(host.me) < 4 * PIECE_BYTES
        await run.close()

    asyncio.run(test())


@pytest.mark.system
def test_who_sends_something_else_is_asked_no_more(tmp_path: Path) -> None:
    async def test() -> None:
        run = Run()
        liar, host = await run.peer("liar"), await run.peer("host")
        run.shelves[liar.me]._held[PARCEL.name] = bytes(len(CONTENT))
        guest = await run.peer("guest", "guest")
        await asyncio.sleep(0.01)
        guest.downloader.lost(host.me)
        with pytest.raises(PeerLost, match=f"'{liar.me}' .*: was asked for a file of the run and sent something else"):
            await guest.downloader.fetch(PARCEL, tmp_path / "got", most=1e9)
        assert not (tmp_path / "got").exists()
        run.shelves[host.me].put(CONTENT)
        guest.downloader.met(host.me)
        await guest.downloader.fetch(PARCEL, tmp_path / "got", most=1e9)
        assert (tmp_path / "got").read_bytes() == CONTENT
        await run.close()

    asyncio.run(test())


def test_nothing_is_written_of_what_is_too_large(tmp_path: Path) -> None:
    async def test() -> None:
        run = Run()
        guest = await run.peer("guest", "guest")
        with pytest.raises(UserError, match=r"the files of this run take 10\.5 MB, and there is room for 10 MB"):
            await guest.downloader.fetch(PARCEL, tmp_path / "got", most=10e6)
        assert not (tmp_path / "got.part").exists()
        await run.close()

    asyncio.run(test())
