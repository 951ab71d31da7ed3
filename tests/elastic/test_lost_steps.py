"""No work is dropped without a word: the last holder's stay, the wait for a later step, and discarded lineages."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from dataclasses import replace

import pytest

from elastic import lost_work
from elastic.playing import play
from elastic.schedules import Event
from elastic.test_invariants import CALM
from runtime.worker.hosted import Members, Session
from runtime.worker.test_adaptive import ALONE_S, BATCH, FAST, RUN, homes, plan_of
from shoal.core.world import Peer
from shoal.elastic import last_holder
from shoal.elastic.last_holder import IS_LAST, LEFT_BEHIND
from shoal.elastic.replicas import lost_steps
from shoal.elastic.replicas.lost_steps import DISCARDED, GOES_BACK
from shoal.runtime.loop.attendance import Attendance, Furthest
from shoal.runtime.worker import Report
from shoal.simulation.virtual.faults import Arrive, Crash

pytestmark = pytest.mark.system

A, B = homes(2, FAST).peers
NARROW = (0.02, 3e3)
"""A snapshot takes about three seconds, or ten steps of one member."""
RETURN_S = 0.5
DUSK_S = 4.0
"""The friend, which has returned, is then receiving the model."""
PERIOD = 3
DELTAS = f"mixing.period={PERIOD}"
GRADIENTS = "mixing.name='all-reduce'"


@pytest.fixture(scope="module")
def partings() -> dict[str, Members]:
    return {}


@pytest.fixture
def parted(make_job, partings, tmp_path_factory, tmp_path) -> Callable[..., Members]:
    """Copies a run whose friend has left early, and whose host has trained on alone for about 30 steps."""

    def copy(method: str = DELTAS, link: tuple[float, float] = NARROW) -> Members:
        if method not in partings:
            job = make_job(*RUN, "run.steps=400", "run.log_every=1", "run.peer_deadline='0.5 s'", method)
            members = partings[method] = Members(job, plan_of(job), homes(2, FAST), tmp_path_factory.mktemp("parted"))
            members.run((A, B), leaves={B: 1.0, A: 10.0})
            assert 0 < members.saved(B)[-1] < members.saved(A)[-1] - 25
        root = shutil.copytree(partings[method].root, tmp_path / "members")
        return replace(partings[method], cluster=homes(2, link), root=root)

    return copy


def said(session: Session, peer: Peer, text: str, kind: str = "note") -> list[tuple[float, str]]:
    timed = zip(session.told_at, session.reports, strict=True)
    lines = [(at, each.fields["text"]) for at, (to, each) in timed if (to, each.kind) == (peer, kind)]
    return [(at, line) for at, line in lines if text in line]


def times(session: Session, peer: Peer, kind: str) -> list[float]:
    timed = zip(session.told_at, session.reports, strict=True)
    return [at for at, (to, each) in timed if (to, each.kind) == (peer, kind)]


@pytest.mark.parametrize(("method", "link"), [(DELTAS, NARROW), (GRADIENTS, (0.02, 2e4))], ids=["snapshot", "state"])
def test_the_last_holder_saves_and_then_finishes_a_transfer(parted, method, link):
    members = parted(method, link)
    reached = members.saved(A)[-1]
    session = members.run((A,), Arrive(B, 1.5), leaves={A: DUSK_S, B: 16.0})
    ((told_at, note),) = said(session, A, IS_LAST)
    assert told_at < DUSK_S + 0.3
    assert f"stays until {B} has that model: about" in note
    assert told_at < times(session, A, "checkpoint")[0] < told_at + 1.5 * ALONE_S < times(session, B, "start")[0]
    assert times(session, B, "start")[0] < said(session, A, f"now with {B}")[0][0] <= session.ended_at[A] < 15.0
    assert session.fields(B, "start")[0]["first_step"] > reached
    assert not said(session, B, GOES_BACK)


def test_the_last_holder_leaves_at_its_deadline(parted, monkeypatch):
    monkeypatch.setattr(last_holder, "MARGIN", 0.0)
    monkeypatch.setattr(last_holder, "MEETINGS_S", 1.0)
    session = parted().run((A,), Arrive(B, RETURN_S), leaves={A: DUSK_S, B: 6.0})
    assert said(session, A, LEFT_BEHIND)
    assert DUSK_S + 1.0 < session.ended_at[A] < DUSK_S + 2.0


def test_only_the_last_of_a_group_is_told_and_it_does_not_stay_for_nobody(make_job, tmp_path):
    job = make_job(*RUN, "run.steps=400")
    members = Members(job, plan_of(job), homes(2, FAST), tmp_path / "two")
    session = members.run((A, B), leaves={B: 1.0, A: 2.0})
    assert (len(said(session, A, LEFT_BEHIND)), said(session, B, IS_LAST)) == (1, [])
    assert session.ended_at[A] < 2.0 + 2 * ALONE_S
    assert not said(replace(members, root=tmp_path / "one").run((A,), leaves={A: 1.0}), A, IS_LAST)


def strand(members: Members) -> int:
    """The host fails while the friend is receiving its model, and the friend then leaves. Returns the last step that
    the friend has shown."""
    saved = members.saved(B)
    session = members.run((A,), Arrive(B, RETURN_S), Crash(A, at=DUSK_S), leaves={B: DUSK_S + 1})
    assert members.saved(B) == saved
    return session.fields(B, "step")[-1]["step"]


def test_a_member_waits_once_for_a_step_that_it_has_only_heard_of(parted):
    members = parted()
    heard = strand(members)
    own = members.saved(B)[-1]
    session = members.run((B,), leaves={B: 5.0})
    ((began, _),) = said(session, B, f"the model of step {heard} is with {A}; after at most", "waiting")
    ((ended, _),) = said(session, B, f"{GOES_BACK} {heard - own} steps, to step {own}")
    assert ended - began == pytest.approx(lost_steps.WAIT_SHARE * (heard - own) * ALONE_S, rel=0.3)
    assert ended < times(session, B, "step")[0] < ended + 2 * ALONE_S
    again = members.run((B,), leaves={B: 1.0})
    assert said(again, B, GOES_BACK)
    assert not said(again, B, "after at most", "waiting")


def test_the_wait_ends_when_the_holder_returns(parted):
    members = parted()
    strand(members)
    saved = members.saved(A)[-1]
    session = replace(members, cluster=homes(2, FAST)).run((B,), Arrive(A, 2.0), leaves={A: 3.5, B: 3.5})
    assert said(session, B, "after at most", "waiting")
    assert session.fields(B, "step")[0]["step"] > saved
    assert not said(session, B, DISCARDED)


@pytest.mark.parametrize("link", [NARROW, FAST], ids=["slow", "fast"])
def test_both_sides_announce_and_count_a_discarded_lineage(parted, link):
    members = parted(link=link)
    left = members.saved(B)[-1]
    members.run((B,), leaves={B: 6.5})
    samples = (members.saved(B)[-1] - left) * BATCH
    assert samples > 16 * BATCH
    session = members.run((A, B), leaves=dict.fromkeys((A, B), 9.0 if link == NARROW else 1.0))
    for peer in (A, B):
        ((_, note),) = said(session, peer, DISCARDED)
        twice = session.outcomes[peer].twice
        assert f"{twice} samples that {B} trained on" in note
        assert samples <= twice <= samples + PERIOD * BATCH  # with the local steps that it took before it left


def test_steps_that_a_return_takes_back_do_not_count_as_heard_of():
    sleeper = Attendance(furthest=Furthest(step=120, holders=(A,)))
    returned = Attendance()
    returned.go_back(80, generation=1)
    returned.merge(sleeper)
    sleeper.merge(returned)
    assert sleeper.furthest == returned.furthest == Furthest(generation=1, step=80)


def test_the_invariant_of_the_schedules_notices_silence(tmp_path):
    sleep = Event(1.5 * CALM.step_s, "sleep", ("b",), seconds=6 * CALM.step_s, redial_s=2.5 * CALM.step_s)
    played = play(replace(CALM, steps=40, events=(sleep, Event(15 * CALM.step_s, "ctrl-c", ("c",)))), tmp_path)
    assert not [*lost_work.problems(played)]
    sleeper = played.last_launch("b")
    sleeper.reports = [(at, report) for at, report in sleeper.reports if report.kind != "note"]
    sleeper.reports.insert(0, (0.0, Report.unchecked("step", {"step": 5})))
    setback, discard = lost_work.problems(played)
    assert "silently takes step 0" in setback
    assert "b loses its steps" in discard
