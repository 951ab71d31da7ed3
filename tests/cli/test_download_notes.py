"""The screens show who downloads, how fast and for how much longer."""

from __future__ import annotations

import asyncio

import pytest

from lobbies import Run
from shoal.cli.members import peer_lines
from shoal.hub.transfer_rate import DownloadStatus, RateMeter
from shoal.launcher.internal.download_notes import DownloadNotes
from shoal.roster.credentials import MemberView, View

MB = 10**6


def host_view(download: object) -> View:
    friend = MemberView(peer="friend", part="guest", doing={"download": download})
    return View(me="host", address="", at=0.0, doing={}, others=(friend,))


def test_the_rate_is_recent_and_excludes_what_was_there_before() -> None:
    meter = RateMeter()
    assert str(meter.update(100 * MB, 400 * MB, 0.0)) == "100 MB of 400 MB"
    assert str(meter.update(120 * MB, 400 * MB, 2.0)) == "120 MB of 400 MB, 10 MB/s, 28 s left"
    slowed = [meter.update((120 + second) * MB, 400 * MB, 2.0 + second) for second in range(1, 21)]
    assert slowed[-1].left_s == 260
    assert meter.update(0, 5 * MB, 30.0).left_s is None


def test_the_host_hears_of_each_tenth_and_of_a_download_that_it_leaves_unfinished() -> None:
    lines: list[str] = []
    notes = DownloadNotes(lambda text, data: lines.append(text))
    for second in range(50):
        notes.update([host_view([(second + 1) * MB, 200 * MB, MB])], second)
    notes.finish()
    assert lines == [
        "friend is downloading: 1 MB of 200 MB, 1 MB/s, 3:19 left",
        "friend is downloading: 21 MB of 200 MB, 1 MB/s, 2:59 left",
        "friend is downloading: 41 MB of 200 MB, 1 MB/s, 2:39 left",
        "friend was still downloading, and keeps the 50 MB of 200 MB that it has",
    ]


def test_a_guests_progress_reaches_the_table_of_peers() -> None:
    async def published() -> object:
        run = Run()
        host = await run.peer("host")
        guest = await run.peer("guest", "guest")
        guest.say({"download": [MB, 61 * MB, MB]})
        for _ in range(10):
            await asyncio.sleep(0)
        download = host.doing[guest.me]["download"]
        await run.close()
        return download

    table = "\n".join(peer_lines([host_view(asyncio.run(published()))]))
    assert "downloading to join: 1 MB of 61 MB, 1 MB/s, 1:00 left" in table


@pytest.mark.parametrize("raw", [None, "1 2", [1, 2], [2, 1, 1], [1, 2, -1], [1, 10**400, 1], [1, 2, "fast"]])
def test_a_malformed_status_is_ignored(raw: object) -> None:
    assert DownloadStatus.decode(raw) is None
