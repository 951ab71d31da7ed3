"""With real connections on this machine: a newcomer is let in, takes what it needs, and lays out a run of its own."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from offline import offline
from shoal.errors import UserError
from shoal.launch.guest import Guest
from shoal.launch.hosting import begin
from shoal.launch.joining import bring, move_in
from shoal.launch.luggage import shelf
from shoal.launch.network import Network
from shoal.launch.prepare import Prepared, read
from shoal.launch.reach import Reach
from shoal.peering.door import Doorkeeper
from shoal.peering.endpoint import Endpoint
from shoal.peering.invitation import Charter, Contact, Invitation
from shoal.peering.keys import machine_secret, peer_name, public_key, secret_of
from shoal.peering.lobby import Lobby, unheard

pytestmark = pytest.mark.system

JOB = """
name = "tiny"
[model]
args = { width = 8, layers = 1, heads = 1 }
[data]
source = "files"
files = ["*.txt"]
sequence = 16
"""


@pytest.fixture(autouse=True)
def _offline() -> Iterator[None]:
    with offline():
        yield


@pytest.fixture
def hosted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Prepared:
    """An open run that is about to begin; from then on this is another machine."""
    home = tmp_path / "host"
    home.mkdir()
    _live(home, monkeypatch)
    (home / "text.txt").write_text("the quick brown fox jumps over the lazy dog. " * 60)
    (home / "job.toml").write_text(JOB)
    prepared = begin(home / "job.toml", label="host", runs=home / "runs")
    (tmp_path / "guest").mkdir()
    return prepared


def _live(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("CONFIG", "CACHE", "STATE"):
        monkeypatch.setenv(f"XDG_{name}_HOME", str(home / name.lower()))


@contextmanager
def member(prepared: Prepared, notes: list[str]) -> Iterator[tuple[Doorkeeper, str]]:
    """The host's links, in a thread of their own: its door and its address."""
    network, ready, over = Network(prepared.folder.root), threading.Event(), threading.Event()
    secret = secret_of(prepared.workers[0], machine_secret(), network.charter.run)
    things, catalogue = shelf(network.root)
    door = Doorkeeper(prepared.workers[0], public_key(secret), charter=network.charter, catalogue=catalogue)
    where: list[str] = []

    async def serve() -> None:
        lobby = Lobby(Endpoint(door.me, secret, door, listen="127.0.0.1:0", note=notes.append), door, things)
        await lobby.start()
        where.append(lobby.address)
        ready.set()
        await asyncio.to_thread(over.wait)
        await lobby.close(0.0)

    def live() -> None:
        with offline():
            asyncio.run(serve())

    thread = threading.Thread(target=live)
    thread.start()
    try:
        assert ready.wait(30)
        yield door, where[0]
    finally:
        over.set()
        thread.join()


def invitation(door: Doorkeeper, address: str, charter: Charter | None = None, expires: float = 60.0) -> Invitation:
    made = charter or door.charter
    assert made is not None
    return made.invite(expires=time.time() + expires, contacts=[Contact(peer=door.me, address=address)])


def test_a_friend_brings_the_run_home(hosted: Prepared, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    notes: list[str] = []
    with member(hosted, notes) as (door, address):
        _live(tmp_path / "guest", monkeypatch)
        word = str(invitation(door, address))
        seen = set[str]()
        brought = bring(
            Invitation.find(word),
            label="guest",
            home=tmp_path / "guest",
            allowed=(),
            progress=lambda done, of, what: seen.add(what),
        )
    assert seen == {"job", "plan", "tokens"} and notes == []
    prepared = move_in(brought, label="guest", workers=2, runs=tmp_path / "guest" / "runs", reach=Reach())
    assert prepared.folder.root == tmp_path / "guest" / "runs" / "tiny-open" / "1"
    assert len(prepared.workers) == 2 and prepared.workers == prepared.cluster.peers
    assert read(prepared.folder).plan == hosted.plan
    network = Network(prepared.folder.root)
    assert network.charter == door.charter
    assert network.contacts() == [Contact(peer=door.me, address=address)]
    assert shelf(network.root)[1] == door.catalogue  # the next newcomer is given the same


@pytest.mark.parametrize(
    ("charter", "expires", "said"),
    [
        (None, -7200.0, r"expired 2:00:\d\d ago"),
        (Charter(bytes(32)), 60.0, "is to another run"),
    ],
)
def test_an_invitation_that_does_not_hold_is_refused_on_both_sides(
    hosted: Prepared,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    charter: Charter | None,
    expires: float,
    said: str,
) -> None:
    notes: list[str] = []
    with member(hosted, notes) as (door, address):
        _live(tmp_path / "guest", monkeypatch)
        with pytest.raises(UserError, match=f"INVITATION: this invitation {said}; ask for another one"):
            asyncio.run(_visit(invitation(door, address, charter, expires)))
    assert len(notes) == 1 and "has an invitation that" in notes[0]


async def _visit(to: Invitation) -> None:
    async with Guest(to, "guest"):
        pytest.fail("it was let in")


def test_nobody_is_there(hosted: Prepared, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shoal.launch.guest.MEET_S", 0.2)
    with member(hosted, []) as (door, address):
        to = invitation(door, address)
    with pytest.raises(UserError, match=r"member could be reached within 0.2 s \(host-\w{8}: .*\); are they still"):
        asyncio.run(_visit(to))


def test_where_a_router_forwards_from_is_told_first() -> None:
    async def address() -> str:
        secret = bytes(32)
        key = public_key(secret)
        door = Doorkeeper(peer_name("me", key), key, charter=Charter(bytes(32)))
        links = Endpoint(door.me, secret, door, listen="127.0.0.1:0", outside=("192.0.2.7:4433",))
        await links.start(on_frame=unheard, on_lost=unheard, on_met=unheard)
        try:
            return links.address
        finally:
            await links.close(0.0)

    assert asyncio.run(address()).partition("@")[2].startswith("192.0.2.7:4433,127.0.0.1:")
