"""All members see the same totals, whenever they came and whatever they have forgotten."""

from __future__ import annotations

import asyncio
import json
import shutil
from pathlib import Path

import pytest

from clubs import Club, name
from shoal.cli.members import peer_lines
from shoal.club.totals_exchange import TOTALS
from shoal.roster.club import club_members
from shoal.roster.totals import NAME_LETTERS, Totals, WorkerRecord
from shoal.transport.peering._protocol import Traffic


@pytest.fixture
def club(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Club:
    monkeypatch.setattr("shoal.club.totals_exchange.PUBLISH_S", 0.0)
    return Club(tmp_path)


def seen_by(club: Club, label: str) -> list[tuple[object, ...]]:
    members = club_members(club.folder(label))
    return [(each.name, each.state, each.share, each.uploaded_bytes, each.downloaded_bytes) for each in members]


def test_a_late_joiner_and_a_returning_host_know_those_who_have_left(club: Club) -> None:
    async def test() -> None:
        names = {"host": "Host", "anna": "Anna", "bob": "Bob", "late": "Late"}
        await club.add("host", "anna", names=names)
        club.workers["host"].traffic = Traffic(100, 10)
        await club.remove("host")
        await club.add("bob", names=names)
        club.workers["anna"].traffic = Traffic(7, 8)
        await club.remove("anna")
        club.work |= {name("host"): 6.0, name("anna"): 3.0, name("bob"): 1.0}
        await club.add("late", "host", names={"late": "Late"})
        club.workers["host"].traffic = Traffic(5, 5)
        club.workers["late"].doing = "standby"
        await club.settle()
        for label in ("host", "bob", "late"):
            assert seen_by(club, label) == [
                ("Host", "training", 0.6, 105, 15),
                ("Anna", "left", 0.3, 7, 8),
                ("Bob", "training", 0.1, 0, 0),
                ("Late", "standby", 0.0, 0, 0),
            ]
        assert [member.peer for member in club.folder("late").former_members()] == [name("anna")]
        await club.run.close()

    asyncio.run(test())


def test_a_member_that_has_lost_its_folder_continues_the_count_of_the_others(club: Club) -> None:
    async def test() -> None:
        await club.add("host", "anna")
        club.workers["anna"].traffic = Traffic(1000, 0)
        await club.remove("anna")
        shutil.rmtree(club.folder("anna").root)
        await club.add("anna")
        club.workers["anna"].traffic = Traffic(1, 0)
        await club.settle()
        assert {each.peer: each.uploaded_bytes for each in club_members(club.folder("host"))}[name("anna")] == 1001
        await club.run.close()

    asyncio.run(test())


def test_a_name_from_another_member_is_one_short_line_in_the_terminal(club: Club) -> None:
    async def test() -> None:
        await club.add("host", "anna")
        record = {"peer": "eve-aaaaaaaa", "name": "\x1b[2J\nroot\u202e" + "x" * 5000, "uploaded_bytes": 1}
        club.run.lobbies[name("anna")]._tell(name("host"), TOTALS, json.dumps({"records": [record]}))
        await club.settle()
        network = club.folder("host")
        *_, row = peer_lines(network.views(), club_members(network))
        assert row.startswith('eve-aaaaaaaa ("\ufffd[2J root\ufffdxxx') and row.count("x") < NAME_LETTERS
        await club.run.close()

    asyncio.run(test())


def test_the_workers_of_a_machine_and_its_earlier_labels_are_added_up(club: Club) -> None:
    machine = ["new-aaaaaaaa", "new-bbbbbbbb"]
    totals = Totals(work={"old-aaaaaaaa": 1.0, machine[0]: 2.0, machine[1]: 3.0, "other-cccccccc": 2.0})
    totals.merge(WorkerRecord(peer=peer, machine=machine, uploaded_bytes=5) for peer in machine)
    network = club.folder("host")
    network.root.mkdir(parents=True)
    totals.write(network.root, "other-cccccccc")
    members = [(each.workers, each.share, each.uploaded_bytes) for each in club_members(network)]
    assert members == [((*machine,), 0.75, 10), (("other-cccccccc",), 0.25, None)]
