"""With real connections on this machine: runs share a relay, and nothing else."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from offline import offline
from shoal.club.hosting import begin
from shoal.club.relaying import RelayServer
from shoal.club.visit import GuestConnection
from shoal.errors import UserError
from shoal.hub.pieces import Artifact
from shoal.roster.credentials import NetworkFolder
from shoal.transport.peering.admission import AdmissionControl
from shoal.transport.peering.downloads import ArtifactStore
from shoal.transport.peering.endpoint import Endpoint
from shoal.transport.peering.invitation import Contact, Invitation, RunCredentials
from shoal.transport.peering.keys import key_part, peer_name, public_key
from shoal.transport.peering.lobby import Lobby, unheard

pytestmark = pytest.mark.system

JOB = """
model.args = { width = 8, layers = 1, heads = 1 }
data = { source = "files", files = ["*.txt"], sequence = 16 }
"""
OWN = RunCredentials(bytes(32))


@pytest.fixture(autouse=True)
def _at_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    for name in ("CONFIG", "CACHE", "STATE"):
        monkeypatch.setenv(f"XDG_{name}_HOME", str(tmp_path / name.lower()))
    monkeypatch.setattr("shoal.club.relaying.machine_secret", lambda: b"another machine")
    with offline():
        yield


@asynccontextmanager
async def relay(folder: Path) -> AsyncIterator[Invitation]:
    """Yields the line that it prints."""
    lines = asyncio.Queue[Invitation]()
    over = asyncio.Event()
    serving = RelayServer(NetworkFolder(folder).make(OWN), "hub", say=unheard)
    task = asyncio.create_task(serving.until(over.is_set, lambda line, where: lines.put_nowait(line)))
    try:
        yield await asyncio.wait_for(lines.get(), 30)
    finally:
        over.set()
        await task


@asynccontextmanager
async def member(label: str, charter: RunCredentials, hub: Contact) -> AsyncIterator[Lobby]:
    """Connected to the relay. Its catalogue is made of its label."""
    secret = label.encode().ljust(32)
    key = public_key(secret)
    door = AdmissionControl(peer_name(label, key), key, charter=charter, catalogue=Artifact.of(label.encode()))
    lobby = Lobby(Endpoint(door.me, secret, door, listen="127.0.0.1:0"), door, ArtifactStore())
    await lobby.start()
    try:
        lobby.seek(hub.peer, hub.address)
        await until(lambda: hub.peer in lobby.here)
        yield lobby
    finally:
        await lobby.close(0.0)


async def until(holds: Callable[[], object]) -> None:
    async with asyncio.timeout(30):
        while not holds():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def registered(line: Invitation) -> RunCredentials:
    async with GuestConnection(line, "host", charter=(charter := RunCredentials.new())):
        return charter


def invite(charter: RunCredentials, line: Invitation) -> Invitation:
    """An invitation that names only the relay."""
    return charter.invite(expires=time.time() + 60, contacts=line.contacts)


def test_an_invitation_opens_no_later_run_on_the_same_relay(tmp_path: Path) -> None:
    (tmp_path / "text.txt").write_text("the quick brown fox jumps over the lazy dog. " * 60)
    (tmp_path / "job.toml").write_text(JOB)

    def host(line: Invitation) -> RunCredentials:
        with offline():
            return NetworkFolder(
                begin(tmp_path / "job.toml", label="host", runs=tmp_path, relay=line).folder.root
            ).charter

    async def test() -> None:
        async with relay(tmp_path) as line:
            first, second = [await asyncio.to_thread(host, line) for _ in range(2)]
            assert len({first, second, OWN}) == 3
            async with member("second", second, line.contacts[0]) as there:
                async with GuestConnection(invite(second, line), "friend") as guest:
                    assert await guest.catalogue() == Artifact.of(b"second")
                async with GuestConnection(invite(first, line), "former", patience=2.0) as guest:
                    with pytest.raises(UserError, match=r"the relay hub-\w+ answers, but none of them is connected"):
                        await guest.catalogue()
                    assert guest.charter == first and guest.contacts == line.contacts
                direct = first.invite(
                    expires=time.time() + 60, contacts=[Contact(peer=there.me, address=there.address)]
                )
                for word, why in ((direct, "this invitation is to another run"), (line, "this line is a relay's")):
                    with pytest.raises(UserError, match=why):
                        await GuestConnection(word, "former").__aenter__()

    asyncio.run(test())


def test_a_relay_keeps_each_runs_expulsions_apart_and_across_a_restart(tmp_path: Path) -> None:
    async def test() -> None:
        async with relay(tmp_path) as line:
            first = await registered(line)
            second = await registered(line)
            async with member("one", first, line.contacts[0]) as one, member("two", second, line.contacts[0]) as two:
                one.expel({key_part(two.me): "it cheats"})
                await until(NetworkFolder(tmp_path / "runs" / first.run.hex()).expelled)
        async with relay(tmp_path) as line, member("two", second, line.contacts[0]) as two:
            assert not two._door.expelled and not two._door.heard_of
            async with member("three", first, line.contacts[0]) as three:
                assert three._door.expelled == {key_part(two.me): "it cheats"}

    asyncio.run(test())


def test_a_run_with_the_relays_own_secret_is_served_but_registers_no_other(tmp_path: Path) -> None:
    async def test() -> None:
        async with relay(tmp_path) as line, member("old", OWN, line.contacts[0]):
            async with GuestConnection(old := invite(OWN, line), "friend") as guest:
                assert await guest.catalogue() == Artifact.of(b"old")
            with pytest.raises(UserError, match="this relay has not printed that line"):
                await registered(old)

    asyncio.run(test())


def test_a_runs_invitation_registers_no_run(tmp_path: Path) -> None:
    async def test() -> None:
        async with relay(tmp_path) as line:
            charter = await registered(line)
            with pytest.raises(UserError, match="--relay: this relay has not printed that line"):
                await registered(invite(charter, line))
            async with member("one", charter, line.contacts[0]) as one:
                word = charter.invite(expires=time.time() + 60, contacts=[Contact(peer=one.me, address=one.address)])
                with pytest.raises(UserError, match="--relay: this is an invitation to a run, not the line"):
                    await registered(word)

    asyncio.run(test())


def test_a_full_relay_forgets_its_oldest_idle_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shoal.club.relaying.MOST_RUNS", 2)

    async def test() -> None:
        async with relay(tmp_path) as line:
            busy = await registered(line)
            _ = await registered(line)
            async with member("one", busy, line.contacts[0]):
                new = await registered(line)
            assert {path.name for path in (tmp_path / "runs").iterdir()} == {busy.run.hex(), new.run.hex()}

    asyncio.run(test())
