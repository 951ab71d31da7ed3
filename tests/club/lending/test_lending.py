"""Whom the two sides of a loan admit, and when a lent machine joins and leaves. No process or connection is made."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from shoal.club.lending.dispatcher import LenderDoor
from shoal.club.lending.listener import HostDoor
from shoal.club.lending.loans import Loans
from shoal.club.lending.protocol import STANDING, Order
from shoal.club.visit import UnreachableError
from shoal.errors import PeerLost, UserError
from shoal.launcher import child, lending
from shoal.launcher.internal import elastic
from shoal.launcher.spec import Elastic, JoinSource, LaunchSpec
from shoal.roster.credentials import NetworkFolder
from shoal.transport.peering import Admitted, Refused
from shoal.transport.peering.address import Address
from shoal.transport.peering.invitation import Contact, RunCredentials
from shoal.transport.peering.keys import peer_name

HOST_KEY = bytes([1] * 32)
FRIEND_KEY = bytes([2] * 32)
HOST = Contact(peer=peer_name("host", HOST_KEY), address=str(Address(HOST_KEY)))
FRIEND = peer_name("friend", FRIEND_KEY)
DISK_BYTES = 1000


class FakeRun:
    def __init__(self, spec: LaunchSpec) -> None:
        self.spec = spec
        self.folder = None
        self.error = None
        self.status = None
        self.is_leaving = False
        self.was_ended = False

    def leave(self) -> None:
        self.is_leaving = True

    def poll(self) -> int | None:
        return self.status


@pytest.fixture(autouse=True)
def runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[FakeRun]:
    """Those that have been started, in a home of the test's own."""
    for kind in ("CONFIG", "CACHE", "STATE"):
        monkeypatch.setenv(f"XDG_{kind}_HOME", str(tmp_path / kind.lower()))
    started = list[FakeRun]()

    def start(spec: LaunchSpec, *_: object) -> FakeRun:
        started.append(FakeRun(spec))
        return started[-1]

    monkeypatch.setattr(lending, "LentRun", start)
    return started


@pytest.fixture
def lender(tmp_path: Path) -> lending.Lender:
    spec = LaunchSpec(source=JoinSource(invitation=""), placement=Elastic(), runs=tmp_path)
    return lending.Lender(spec, HOST.peer, DISK_BYTES, lambda report: None, as_json=False)


def new_order(session: str = "first") -> Order:
    return Order(state="run", session=session, invitation=str(RunCredentials.new().invite(expires=1, contacts=[HOST])))


def test_each_side_admits_only_the_other() -> None:
    loans = Loans()
    loans.make()
    standing, unrecorded = (loans.network.charter.invite(expires=STANDING, contacts=[HOST]) for _ in range(2))
    loans.add(standing.admits)
    friend = HostDoor(FRIEND, standing)
    host = LenderDoor(loans)
    assert host.admit(FRIEND_KEY, friend.greeting(HOST_KEY)) == Admitted(FRIEND)
    assert friend.admit(HOST_KEY, host.greeting(FRIEND_KEY)) == Admitted(HOST.peer)

    with_the_hosts_name = HOST_KEY[:-1] + b"\0"
    assert isinstance(friend.admit(with_the_hosts_name, host.greeting(FRIEND_KEY)), Refused)
    for wrong in (unrecorded, replace(standing, admits=replace(standing.admits, proof=bytes(16)))):
        assert isinstance(host.admit(FRIEND_KEY, HostDoor(FRIEND, wrong).greeting(HOST_KEY)), Refused)


def test_the_machine_stays_without_its_host_until_that_starts_another_run(lender, runs: list[FakeRun]) -> None:
    lender.follow(new_order(), 0.0)
    assert runs[0].spec.source.keep_s == 7 * 24 * 3600
    lender.follow(Order(), 1e6)
    assert not runs[0].is_leaving
    another = new_order("second")
    lender.follow(another, 1e6 + 1)
    assert runs[0].is_leaving
    runs[0].status = 130
    lender.follow(another, 1e6 + 2)
    lender.follow(another, 1e6 + 3)
    assert runs[1].spec.source.invitation == another.invitation


def test_the_machine_dials_a_restarted_host_before_it_joins_anew(lender, runs: list[FakeRun], tmp_path: Path) -> None:
    order = new_order()
    lender.follow(order, 0.0)
    runs[0].folder = tmp_path
    network = NetworkFolder(tmp_path).make(RunCredentials.new())
    restarted = order.model_copy(update={"session": "second"})
    lender.follow(restarted, 100.0)
    lender.follow(restarted, 99.0 + lending.REUNION_S)
    assert network.dial_requests() == [HOST]
    assert not runs[0].is_leaving
    lender.follow(restarted, 101.0 + lending.REUNION_S)
    assert runs[0].is_leaving


def test_the_machine_returns_to_its_run_after_a_crash_while_the_host_is_away(lender, runs, tmp_path: Path) -> None:
    """If its folder does not suffice, it waits for the host."""
    order = new_order()
    lender.follow(order, 0.0)
    runs[0].folder = tmp_path
    runs[0].status = -9
    for second in (1.0, 10.0):
        lender.follow(Order(), second)
    assert runs[1].spec.source.invitation == str(tmp_path)
    runs[1].status = 2
    for second in (11.0, 100.0):
        lender.follow(Order(), second)
    assert len(runs) == 2
    lender.follow(order, 101.0)
    assert runs[2].spec.source.invitation == order.invitation


def test_the_machine_does_not_return_to_a_run_that_its_host_has_ended(lender, runs, tmp_path: Path) -> None:
    order = new_order()
    lender.follow(order, 0.0)
    runs[0].folder = tmp_path
    runs[0].was_ended = True
    runs[0].status = lending.LEFT
    for second, heard in enumerate((order, order, Order())):
        lender.follow(heard, 100.0 * second)
    assert len(runs) == 1
    assert not lender._engagement.problem


@pytest.mark.parametrize(
    ("status", "error", "attempts"),
    [(0, None, 1), (lending.LEFT, None, 1), (2, UserError("no"), 1), (2, UnreachableError("no"), 6), (-9, None, 6)],
)
def test_only_crashes_and_lost_connections_are_retried(lender, runs, status, error, attempts) -> None:
    order = new_order()
    for second in range(100):
        lender.follow(order, second)
        runs[-1].status = status
        runs[-1].error = error and child._fields_of(error)
    assert len(runs) == attempts
    lender.follow(new_order("second"), 100.0)
    assert len(runs) == attempts + 1


def test_the_host_learns_why_a_download_has_failed() -> None:
    error = PeerLost(HOST.peer, 0, "is connected only through a public relay")
    assert lending._problem_for_host(child._fields_of(error), error.exit_status) == str(error)


def test_the_machine_leaves_a_run_that_outgrows_its_disk_limit(lender, runs, tmp_path: Path) -> None:
    order = new_order()
    lender.follow(order, 0.0)
    lender.follow(order, 1.0)
    assert not runs[0].is_leaving
    (tmp_path / "checkpoint").write_text("x" * (DISK_BYTES + 1))
    lender.follow(order, 60.0)
    assert runs[0].is_leaving
    runs[0].status = 130
    for second in (100.0, 10_000.0):
        lender.follow(order, second)
    assert len(runs) == 1


def test_an_order_reaches_neither_a_local_run_nor_private_data(lender, runs, tmp_path: Path, monkeypatch) -> None:
    lender.follow(Order(state="run", session="first", invitation=str(tmp_path)), 0.0)
    assert not runs
    lender.follow(new_order(), 1.0)
    private = SimpleNamespace(job=SimpleNamespace(data=SimpleNamespace(private=True)))
    monkeypatch.setattr(elastic, "_prepare_member", lambda *_: private)
    with pytest.raises(UserError, match="offers no private data"):
        elastic.join(runs[0].spec, lambda event: None, None)
