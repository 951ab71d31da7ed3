"""A member's screen says who needs an update, from a guest's greeting through the run's folder to the note."""

from __future__ import annotations

import json
from pathlib import Path
from unittest import mock

import pytest

import shoal
from shoal.club.status import StatusLobby, WorkerStatus
from shoal.launcher.internal.connecting import VersionWatch
from shoal.roster.credentials import NetworkFolder
from shoal.transport.peering import Admitted
from shoal.transport.peering.downloads import ArtifactStore
from transport.peering.test_admission import CHARTER, door, host, invitation


@pytest.mark.parametrize(
    ("fields", "theirs", "remedy"),
    [
        ({}, "another version of Shoal", "that machine needs an update"),
        ({"protocol": 99, "version": "9.0.0"}, "shoal 9.0.0 (protocol 99)", "the run's machines need an update"),
    ],
)
def test_a_member_is_told_once_who_needs_an_update(tmp_path: Path, fields: dict, theirs: str, remedy: str) -> None:
    member_key, member = host()
    key, guest = door("friend", invitation=invitation(member), part="guest")
    greeting = json.loads(guest.greeting(member_key))
    del greeting["protocol"], greeting["version"]
    assert isinstance(member.admit(key, json.dumps(greeting | fields).encode()), Admitted)  # to read the manifest

    network = NetworkFolder(tmp_path).make(CHARTER)
    links = mock.Mock(me=member.me, address="")
    StatusLobby(links, member, ArtifactStore(), network=network, doing=WorkerStatus(1))._write()
    watch = VersionWatch()
    (note,) = watch.notes(network.views())
    assert note.text.startswith(f"{guest.me} cannot train here: it has {theirs}, and this run uses {shoal.__version__}")
    assert remedy in note.text
    assert not list(watch.notes(network.views()))
