from __future__ import annotations

import os
import time
from pathlib import Path

import pytest

from shoal.errors import UserError
from shoal.roster.active_runs import find, going, noted
from shoal.roster.credentials import MemberView, NetworkFolder, View
from shoal.runtime.worker import RunFolder
from shoal.transport.peering.invitation import Contact, RunCredentials

CHARTER = RunCredentials(bytes(range(32)))


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RunFolder:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return RunFolder.fresh(tmp_path / "runs", "job-open")


def view(me: str = "me-aaaaaaaa", *others: MemberView, ago: float = 0.0) -> View:
    return View(me=me, address=f"at {me}", at=time.time() - ago, doing={"step": 3}, others=others)


def test_credentials_persist_and_are_private_to_their_user(folder: RunFolder) -> None:
    network = NetworkFolder(folder.root).make(CHARTER)
    assert network.charter == CHARTER == NetworkFolder(folder.root).make(RunCredentials.new()).charter
    assert network.root.stat().st_mode & 0o777 == 0o700
    network.root.chmod(0o750)
    with pytest.raises(UserError, match=f"network: other users have access to it; type: chmod 700 {network.root}"):
        network.charter  # noqa: B018


def test_a_fixed_membership_run_has_no_credentials(folder: RunFolder) -> None:
    with pytest.raises(UserError, match="job-open/1: this is not an elastic run; `shoal host` starts an elastic run"):
        NetworkFolder(folder.root).charter  # noqa: B018


def test_stale_and_hidden_views_are_ignored(folder: RunFolder) -> None:
    network = NetworkFolder(folder.root).make(CHARTER)
    seen = view("me-aaaaaaaa", MemberView(peer="you-bbbbbbbb", part="member", round_trip_s=0.02, doing={"step": 4}))
    network.show(seen)
    network.show(view("old-aaaaaaaa", ago=60))
    assert network.views() == [seen]
    network.hide(seen.me)
    assert network.views() == []


def test_an_invitation_lists_relays_and_near_members_first(folder: RunFolder) -> None:
    network = NetworkFolder(folder.root).make(CHARTER)
    with pytest.raises(UserError, match="this machine is not in the run"):
        network.invite(0)
    others = [
        MemberView(peer="far", part="member", address="at far", round_trip_s=0.2),
        MemberView(peer="guest", part="guest", address="at guest", round_trip_s=0.001),
        MemberView(peer="near", part="member", address="at near", round_trip_s=0.01),
        MemberView(peer="relay", part="relay", address="at relay", round_trip_s=0.5),
        MemberView(peer="unknown", part="member"),
    ]
    network.show(view("me-aaaaaaaa", *others))
    invitation = network.invite(expires=1_800_000_000.5)
    assert [contact.peer for contact in invitation.contacts] == ["me-aaaaaaaa", "relay", "near", "far"]
    assert CHARTER.wrote(invitation.admits)
    assert network.invitations() == {invitation.admits.name: 1_800_000_000}


def test_a_renewed_invitation_lists_members_that_joined_since(folder: RunFolder) -> None:
    network = NetworkFolder(folder.root).make(CHARTER)
    network.show(view("me-aaaaaaaa"))
    invitation = network.invite(expires=1_800_000_000)
    network.show(view("me-aaaaaaaa", MemberView(peer="near", part="member", address="at near", round_trip_s=0.01)))
    again = network.renewed(invitation)
    assert ([contact.peer for contact in again.contacts], again.admits) == (["me-aaaaaaaa", "near"], invitation.admits)


def test_members_that_have_left_are_remembered_unless_expelled(folder: RunFolder) -> None:
    network = NetworkFolder(folder.root).make(CHARTER)
    network.know(Contact(peer=f"{name}-{name * 8}", address="old") for name in "abc")
    network.know([Contact(peer="renamed-cccccccc", address="new")])
    network.expel({"bbbbbbbb": ""})
    assert [(each.peer, each.address) for each in network.contacts()] == [
        ("renamed-cccccccc", "new"),
        ("a-aaaaaaaa", "old"),
    ]


def test_the_view_of_a_killed_worker_is_gone_when_the_next_one_starts(folder: RunFolder) -> None:
    network = NetworkFolder(folder.root).make(CHARTER)
    network.show(view())
    network.start(joined=False)
    assert network.views() == []


def test_a_revocation_is_stored_once(folder: RunFolder) -> None:
    network = NetworkFolder(folder.root).make(CHARTER)
    assert network.revoked() == []
    network.revoke(["a", "b", "a"])
    network.revoke(["b", "c"])
    assert network.revoked() == ["a", "b", "c"]


def test_active_runs_are_found_from_any_folder(folder: RunFolder, tmp_path: Path) -> None:
    other = RunFolder.fresh(tmp_path / "runs", "job-open")
    with pytest.raises(UserError, match="no such elastic run is active here; `shoal host JOB` starts one"):
        find(None)
    with noted(folder.root):
        assert going() == []  # nobody has claimed it: it was killed
    with folder.claimed(), noted(folder.root):
        (note,) = (tmp_path / "state" / "shoal" / "open").iterdir()
        # A killed launcher of the same folder, whose process number still exists: a zombie, or another process.
        note.with_name(f"{os.getppid()}.json").write_text(note.read_text())
        assert find(None).folder == find(folder.root).folder == find(folder.root.parent).folder == folder.root
        with pytest.raises(UserError, match=r"no such elastic run is active here, got '.*2'"):
            find(other.root)
    assert going() == []
