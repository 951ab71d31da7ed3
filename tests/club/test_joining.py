"""With real local connections: a joining machine is admitted, downloads the run and creates its run folder."""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from offline import offline
from shoal.club.hosting import begin
from shoal.club.joining import download_run, prepare_alone, prepare_joined, prepare_rejoin
from shoal.club.manifest import shelf
from shoal.club.reachability import Reach
from shoal.club.relaying import serve
from shoal.club.visit import GuestConnection
from shoal.errors import Notice, UserError
from shoal.preparation.prepare import Prepared, read
from shoal.roster.active_runs import noted
from shoal.roster.credentials import NetworkFolder, View
from shoal.transport.peering.admission import AdmissionControl
from shoal.transport.peering.endpoint import Endpoint
from shoal.transport.peering.invitation import Contact, Invitation, RunCredentials
from shoal.transport.peering.keys import machine_secret, peer_name, public_key, secret_of
from shoal.transport.peering.lobby import Lobby, unheard
from task_jobs import write_records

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
def member(prepared: Prepared, notes: list[str]) -> Iterator[tuple[AdmissionControl, str]]:
    """The host's links, in a thread of their own: its door and its address."""
    network = NetworkFolder(prepared.folder.root)
    ready = threading.Event()
    over = threading.Event()
    secret = secret_of(prepared.workers[0], machine_secret(), network.charter.run)
    things, catalogue = shelf(network.root)
    door = AdmissionControl(prepared.workers[0], public_key(secret), charter=network.charter, catalogue=catalogue)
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


def invitation(
    door: AdmissionControl, address: str, charter: RunCredentials | None = None, expires: float = 60.0
) -> Invitation:
    credentials = charter or door.charter
    assert credentials is not None
    return credentials.invite(expires=time.time() + expires, contacts=[Contact(peer=door.me, address=address)])


def test_a_joiner_downloads_the_run_and_prepares_its_folder(
    hosted: Prepared, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    notes: list[str] = []
    with member(hosted, notes) as (door, address):
        _live(tmp_path / "guest", monkeypatch)
        word = str(invitation(door, address))
        seen = set[str]()
        brought = download_run(
            Invitation.find(word),
            label="guest",
            home=tmp_path / "guest",
            allowed=(),
            progress=lambda done, of, label: seen.add(label),
        )
    assert seen == {"manifest", "job", "plan", "tokens"} and notes == []
    prepared = prepare_joined(brought, label="guest", workers=2, runs=tmp_path / "guest" / "runs", reach=Reach())
    assert prepared.folder.root == tmp_path / "guest" / "runs" / "tiny-open" / "1"
    assert len(prepared.workers) == 2 and prepared.workers == prepared.cluster.peers
    assert read(prepared.folder).plan == hosted.plan
    network = NetworkFolder(prepared.folder.root)
    assert network.charter == door.charter
    assert network.contacts() == [Contact(peer=door.me, address=address)]
    assert shelf(network.root)[1] == door.catalogue  # the next newcomer is given the same


@pytest.mark.parametrize(
    ("charter", "expires", "message"),
    [
        (None, -7200.0, r"expired 2:00:\d\d ago"),
        (RunCredentials(bytes(32)), 60.0, "is to another run"),
    ],
)
def test_an_invalid_invitation_is_refused_and_both_sides_report_it(
    hosted: Prepared,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    charter: RunCredentials | None,
    expires: float,
    message: str,
) -> None:
    notes: list[str] = []
    with member(hosted, notes) as (door, address):
        _live(tmp_path / "guest", monkeypatch)
        with pytest.raises(UserError, match=f"INVITATION: this invitation {message}; ask for another one"):
            asyncio.run(_visit(invitation(door, address, charter, expires)))
    assert len(notes) == 1 and "has an invitation that" in notes[0]


async def _visit(to: Invitation) -> None:
    async with GuestConnection(to, "guest"):
        pytest.fail("it was let in")


def test_an_unreachable_member_is_named_with_its_port_and_the_remedies(
    hosted: Prepared, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shoal.club.visit.MEET_S", 0.2)
    with member(hosted, []) as (door, address):
        to = invitation(door, address)
    _live(tmp_path / "guest", monkeypatch)
    with pytest.raises(UserError, match=r"no member could be reached within 0.2 s") as raised:
        asyncio.run(_visit(to))
    assert f"{door.me} at UDP {' or '.join(address.partition('@')[2].split(','))}: no answer" in str(raised.value)
    assert all(word in str(raised.value) for word in ("firewall", "--port", "--relay"))


def joined(door: AdmissionControl, address: str, home: Path) -> Prepared:
    brought = download_run(invitation(door, address), label="guest", home=home, allowed=(), progress=unheard)
    return prepare_joined(brought, label="guest", workers=2, runs=home / "runs", reach=Reach())


def test_a_machine_with_a_wrong_clock_returns_and_invites(
    hosted: Prepared, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with member(hosted, []) as (door, address):
        _live(tmp_path / "guest", monkeypatch)
        first = joined(door, address, tmp_path / "guest")
        door._now = lambda: time.time() + 2 * 86_400
        back = prepare_rejoin(first.folder, home=tmp_path / "guest")
    assert back is not None and back.joined and back.resume and read(back.folder).joined
    assert (back.folder, back.workers) == (first.folder, first.workers)
    network = NetworkFolder(back.folder.root)
    network.show(View(me=back.workers[0], address=address, at=time.time(), doing={}))
    assert network.invite(time.time() + 3600).admits.expires == pytest.approx(door._now() + 3600, abs=30)


def test_a_machine_that_reaches_no_member_continues_from_its_folder(
    hosted: Prepared, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With either command it keeps its names, the run's plan and its contacts, so that it can merge later."""
    monkeypatch.setattr("shoal.club.joining.RETURN_S", 0.2)
    home = tmp_path / "guest"
    with member(hosted, []) as (door, address):
        _live(home, monkeypatch)
        first = joined(door, address, home)
    assert prepare_rejoin(first.folder, home=home) is None
    for alone in (
        prepare_alone(first.folder, label=None, workers=None, reach=Reach()),
        begin(first.folder.job, label=None, runs=home / "runs", resume=True, overrides=["run.steps=77"]),
    ):
        assert alone.resume and not read(alone.folder).joined
        assert (alone.folder, alone.workers, alone.plan) == (first.folder, first.workers, hosted.plan)
        assert NetworkFolder(alone.folder.root).contacts() == [Contact(peer=door.me, address=address)]


def test_a_returning_machine_adopts_the_members_settings(
    hosted: Prepared, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Here it is the first host, and it types `shoal host --resume`."""
    home = tmp_path / "guest"
    host = tmp_path / "host"
    with member(hosted, []) as (door, address):
        _live(home, monkeypatch)
        first = joined(door, address, home)
    monkeypatch.setattr("shoal.club.joining.RETURN_S", 0.2)
    longer = begin(first.folder.job, label=None, runs=home / "runs", resume=True, overrides=["run.steps=77777"])
    monkeypatch.setattr("shoal.club.joining.RETURN_S", 30.0)
    with member(longer, []) as (door, address):
        _live(host, monkeypatch)
        NetworkFolder(hosted.folder.root).know([Contact(peer=door.me, address=address)])
        with pytest.warns(Notice, match="in progress elsewhere: joining it"):
            back = begin(host / "job.toml", label=None, runs=host / "runs", resume=True)
    assert back.joined and back.resume and (back.folder, back.workers) == (hosted.folder, hosted.workers)
    stored = read(back.folder)
    assert (stored.job.run.steps, stored.job.data, stored.plan) == (77777, hosted.job.data, hosted.plan)


def test_a_machine_that_returns_does_not_give_up_secure_aggregation(
    hosted: Prepared, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = tmp_path / "guest"
    host = tmp_path / "host"

    def private_run(secure: str, *, resume: bool) -> Prepared:
        _live(host, monkeypatch)
        settings = ["data.private=true", f"mixing.secure={secure}"]
        return begin(host / "job.toml", label="host", runs=host / "private", overrides=settings, resume=resume)

    (home / "own.txt").write_text("a text that stays here. " * 60)
    with member(private_run("true", resume=False), []) as (door, address):
        _live(home, monkeypatch)
        line = invitation(door, address)
        brought = download_run(line, label="guest", home=home, allowed=(), progress=unheard, data=["own.txt"])
        first = prepare_joined(brought, label="guest", workers=1, runs=home / "runs", reach=Reach())
    with member(private_run("false", resume=True), []) as (door, address):
        _live(home, monkeypatch)
        NetworkFolder(first.folder.root).know([Contact(peer=door.me, address=address)])
        with pytest.raises(UserError, match=r"mixing.secure: .* was true and is now false; ask the members"):
            prepare_rejoin(first.folder, home=home)
        with pytest.raises(UserError, match="with an invitation and --data"):
            prepare_rejoin(first.folder, home=home, invitation=invitation(door, address))
        assert read(first.folder).job.mixing.extra["secure"] is True
        prepare_rejoin(first.folder, home=home, invitation=invitation(door, address), data=["own.txt"])
    assert read(first.folder).job.mixing.extra["secure"] is False


def _private_run(home: Path, *overrides: str) -> Prepared:
    write_records(home / "a.jsonl", [{"question": f"{n}?", "answer": "yes"} for n in range(40)])
    data = 'data={private=true, source="records", files=["a.jsonl"], sequence=32, held_out=0}'
    return begin(home / "job.toml", label="host", runs=home / "private", overrides=[data, *overrides])


def test_a_site_that_would_drop_most_of_its_records_is_told_what_to_ask_for(
    hosted: Prepared, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = tmp_path / "guest"
    write_records(home / "b.jsonl", [{"question": f"{n}?" + "x" * 60 * (n > 1), "answer": "no"} for n in range(40)])
    with member(_private_run(tmp_path / "host"), []) as (door, address):
        _live(home, monkeypatch)
        refusal = r"--data: the run would drop 38 of your 40 records: .* ask the host .* --set data.sequence=96"
        with pytest.raises(UserError, match=refusal), pytest.warns(Notice, match="dropped 38"):
            download_run(
                invitation(door, address), label="b", home=home, allowed=(), progress=unheard, data=["b.jsonl"]
            )


def test_a_host_that_returns_to_a_private_run_in_progress_trains_on_the_file_that_it_names(
    hosted: Prepared, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = tmp_path / "guest"
    host = tmp_path / "host"
    first = _private_run(host)
    for path in (home / "b.jsonl", host / "clean.jsonl"):
        write_records(path, [{"question": f"{n}!", "answer": path.stem} for n in range(30)])
    with member(first, []) as (door, address):
        _live(home, monkeypatch)
        line = invitation(door, address)
        brought = download_run(line, label="b", home=home, allowed=(), progress=unheard, data=["b.jsonl"])
        friend = prepare_joined(brought, label="b", workers=1, runs=home / "runs", reach=Reach())
    with member(friend, []) as (door, address):
        _live(host, monkeypatch)
        NetworkFolder(first.folder.root).know([Contact(peer=door.me, address=address)])
        overrides = ['data.files=["clean.jsonl"]']
        with pytest.warns(Notice, match="in progress elsewhere"):
            back = begin(first.folder.job, label=None, runs=host / "private", resume=True, overrides=overrides)
    assert back.joined and read(back.folder).job.data.files == [str(host / "clean.jsonl")]


def test_a_returning_member_may_run_the_code_that_it_has_allowed(
    hosted: Prepared, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = tmp_path / "guest"
    host = tmp_path / "host"
    name = "own_loss_of_friends:loss"
    monkeypatch.setattr("sys.path", [*sys.path])
    for folder in (home, host):
        (folder / "own_loss_of_friends.py").write_text("from shoal.models.losses import next_token as loss")
    first = begin(host / "job.toml", label="host", runs=host / "runs", overrides=[f"model.loss={name}"])
    with member(first, []) as (door, address):
        _live(home, monkeypatch)
        brought = download_run(invitation(door, address), label="b", home=home, allowed=[name], progress=unheard)
        friend = prepare_joined(brought, label="b", workers=1, runs=home / "runs", reach=Reach())
    _live(host, monkeypatch)
    with member(begin(first.folder.root, label=None, resume=True, overrides=["run.steps=77"]), []) as (door, address):
        _live(home, monkeypatch)
        back = prepare_rejoin(friend.folder, home=tmp_path, invitation=invitation(door, address))
    assert back is not None and (back.folder, back.job.run.steps) == (friend.folder, 77)


def test_an_invitation_from_a_machine_with_the_same_key_is_refused_at_once(hosted: Prepared) -> None:
    with member(hosted, []) as (door, address), pytest.raises(UserError, match=r"same key .* delete .*shoal/key here"):
        asyncio.run(_visit(invitation(door, address)))


def test_a_machine_is_in_a_run_only_once(hosted: Prepared, tmp_path: Path) -> None:
    line = NetworkFolder(hosted.folder.root).charter.invite(expires=time.time() + 60, contacts=[])
    with hosted.folder.claimed(), noted(hosted.folder.root):
        for again in (
            lambda: download_run(line, label="other", home=tmp_path, allowed=(), progress=unheard),
            lambda: prepare_rejoin(hosted.folder, home=tmp_path),
            lambda: begin(hosted.folder.job, label=None, runs=tmp_path / "host" / "runs", resume=True),
            lambda: serve(line, label="hub", reach=Reach(), ready=unheard, say=unheard),
        ):
            with pytest.raises(UserError, match="tiny-open/1: this machine is in that run already"):
                again()


def test_the_public_endpoint_comes_first_in_an_address() -> None:
    async def address() -> str:
        secret = bytes(32)
        key = public_key(secret)
        door = AdmissionControl(peer_name("me", key), key, charter=RunCredentials(bytes(32)))
        links = Endpoint(door.me, secret, door, listen="127.0.0.1:0", outside=("192.0.2.7:4433",))
        await links.start(on_frame=unheard, on_lost=unheard, on_met=unheard)
        try:
            return links.address
        finally:
            await links.close(0.0)

    assert asyncio.run(address()).partition("@")[2].startswith("192.0.2.7:4433,127.0.0.1:")
