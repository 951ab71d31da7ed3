"""The page of ``shoal watch`` in a real browser, for a club of 32 simulated members."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from pathlib import Path

import pytest

import forks
from analysis.report.test_live import folder, grow
from browser import Browser, chromium
from cli.test_joining import INSIDE
from clubs import HOST, Club, name, part
from offline import CLONE_NEWNET
from shoal.analysis.report.journal import Journal
from shoal.runtime.worker import RunFolder
from shoal.transport.peering._protocol import Traffic

pytestmark = pytest.mark.system

__all__ = ["folder"]

LABELS = [HOST, *(f"friend-{number}" for number in range(1, 32))]
NAMES = {
    HOST: "Zoë",
    "friend-1": "<img src=x onerror=alert(1)>",
    "friend-2": "</table><script>alert(1)</script>",
    "friend-3": "W" * 40,
    "friend-4": "שלום 12",
}
SECTION = '[data-part="club"]'
ROWS = f"[...document.querySelectorAll('{SECTION} tbody tr')].map(row => [...row.cells].map(cell => cell.innerText))"
TILES = "Object.fromEntries([...document.querySelectorAll('dl div')].map(d => [...d.children].map(c => c.innerText)))"


async def assemble(club: Club) -> None:
    """The nth member has done 32 − n parts of the work. One stands by, one has left and one was expelled."""
    await club.add(*LABELS, names=NAMES)
    for number, label in enumerate(LABELS):
        club.work[name(label)] = 32.0 - number
        club.workers[label].traffic = Traffic((32 - number) * 123_400_000, 987_600_000)
    club.workers["friend-29"].doing = "standby"
    for label in ("friend-30", "friend-31"):
        await club.remove(label)
    club.folder(HOST).expel({part("friend-31"): ""})
    await club.settle()


def watch(folder: RunFolder) -> forks.Program:
    """``shoal watch`` in this thread's network. The simulated members write their views only when they are told to."""
    network = f"/proc/{os.getpid()}/task/{threading.get_native_id()}/ns/net"
    code = "from shoal.roster import credentials; credentials.STALE_S = 3600" + INSIDE.format(flag=CLONE_NEWNET)
    environment = {key: value for key, value in os.environ.items() if "DISPLAY" not in key}
    argv = [sys.executable, "-c", code, network, "watch", str(folder.root), "--port", "0"]
    return forks.Program(argv, environment=environment)


def check_page(browser: Browser) -> None:
    rows = browser.value(ROWS)
    assert len(rows) == 32
    assert rows[0] == [f"Zoë\n{name(HOST)} · host · this machine", "training", "6.1%", "3.95 GB", "988 MB"]
    assert [row[0].splitlines()[0] for row in rows[:6]] == [*NAMES.values(), name("friend-5")]
    assert [row[1] for row in rows[-3:]] == ["standby", "left", "expelled"]
    assert not browser.value("document.querySelectorAll('main :is(img, script)').length")
    tiles = browser.value(TILES)
    assert (tiles["time left"], tiles["training loss"]) == ("2:03:04", "3.0938\nsteps 1 to 30")
    assert browser.value("document.querySelectorAll('[data-chart=loss] canvas').length") == 1
    assert browser.value("document.documentElement.scrollWidth <= innerWidth")
    assert browser.value(
        f"(table => table.scrollWidth <= table.clientWidth)(document.querySelector('{SECTION} .wide'))"
    )
    assert browser.errors() == []


def test_the_page_shows_the_club_on_a_desktop_and_a_phone_and_follows_it(
    folder: RunFolder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shoal.club.totals_exchange.PUBLISH_S", 0.0)
    monkeypatch.setattr("shoal.club.status.EVERY_S", 3600.0)
    club = Club(tmp_path, folders={HOST: folder.root})
    grow(folder, range(30))
    with asyncio.Runner() as runner, folder.claimed(), chromium(tmp_path / "profile") as browser:
        runner.run(assemble(club))
        figures = {"loss": 3.09375, "tokens_per_s": 1.0, "left_s": 7384.0}
        Journal(folder).write("step", {"step": 30, "steps": 60, **figures})
        program = watch(folder)
        try:
            address = program.stdout.readline().split()[0]
            for device, width in (("desktop", 1000), ("phone", 360)):
                browser.open(address, width=width, is_phone=device == "phone")
                browser.screenshot(tmp_path / f"{device}.png", down_to=SECTION)
                assert browser.value("innerWidth") == width
                check_page(browser)

            runner.run(club.remove("friend-1"))
            runner.run(club.settle())
            browser.wait_for(f"{ROWS}[1][1] === 'left'")
            assert browser.value(ROWS)[1][0].startswith(NAMES["friend-1"]) and browser.errors() == []
        finally:
            program.kill()
            runner.run(club.run.close())
