"""A member returns to a run whose other members can call it, but cannot be called."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import torch

from elastic.test_night import KEEP_S, LAYOUTS, MIDWAY_S, STEPS, MakeJob, exporting_at_rest, notes, three
from runtime.worker.hosted import Session
from runtime.worker.test_own_trouble import A, B, C
from runtime.worker.test_pooled_faults import plans_once
from shoal.core.world import Peer
from shoal.elastic.closing import FINISHED_APART, FINISHING_APART, NOTHING_TO_END
from shoal.simulation.virtual.faults import Arrive, Crash, Partition, Router
from shoal.simulation.virtual.membership import INTRODUCTION_S

pytestmark = pytest.mark.system

__all__ = ["plans_once"]

Models = dict[Peer, dict[str, torch.Tensor]]
LEAVES_S = 0.5
AFTER_END_S = 10.0


def steps_of(session: Session, peer: Peer, since_s: float) -> dict[int, float]:
    """The steps that `peer` has reported since then → when."""
    timed = zip(session.told_at, session.reports, strict=True)
    return {each.fields["step"]: at for at, (to, each) in timed if (to, each.kind) == (peer, "step") and at > since_s}


@pytest.mark.parametrize("returner", [A, C])
def test_a_member_that_returns_during_the_run_skips_the_steps_of_the_others(
    make_job: MakeJob, tmp_path: Path, returner: Peer
) -> None:
    members = three("all-reduce", make_job, tmp_path, "run.steps=36")
    back_s = 3.2
    faults = Router(B, redial_s=0.1), Arrive(B, 0.01), Arrive(returner, back_s, resumes=True)
    session = members.run((returner,), *faults, leaves={returner: LEAVES_S})
    assert not session.errors
    reached = min(steps_of(session, B, back_s))
    assert 12 < reached < 30
    assert len([step for step in steps_of(session, returner, back_s) if step < reached]) <= 2
    assert max(session.ended_at.values()) < back_s + 3.0
    members.check_exports((returner, B))


@pytest.mark.each_value_once
@pytest.mark.parametrize("kind", [*LAYOUTS, "diloco"])
@pytest.mark.parametrize("redial_s", [0.2, 4.0])
def test_a_host_that_returns_after_the_end_gets_the_model_that_its_friends_have_kept(
    make_job: MakeJob, tmp_path: Path, kind: str, redial_s: float
) -> None:
    """In 4 s it reaches the last step alone."""
    kept: Models = {}
    members = exporting_at_rest(three(kind, make_job, tmp_path), kept)
    friends = Router(B, redial_s), Router(C, redial_s), Arrive(B, 0.01), Arrive(C, 0.01)
    back = Arrive(A, AFTER_END_S, resumes=True)
    session = members.run((A,), *friends, back, leaves={A: LEAVES_S}, keep_s=KEEP_S)
    assert not session.errors
    assert max(session.ended_at.values()) < AFTER_END_S + redial_s + 3.0
    members.check_exports((A, B, C), kept[B])
    assert len(steps_of(session, A, AFTER_END_S + redial_s + INTRODUCTION_S)) <= 1
    assert session.outcomes[A].eval_loss == session.outcomes[B].eval_loss
    assert session.outcomes[A].work == session.outcomes[B].work


def test_a_member_that_was_the_last_to_leave_expects_nobody(make_job: MakeJob, tmp_path: Path) -> None:
    members = three("all-reduce", make_job, tmp_path)
    members.run((A, B), leaves={B: MIDWAY_S, A: 0.6})
    assert 0 < members.saved(A)[-1] < STEPS
    assert members.run((A,)).ended_at[A] < 2.0


def test_friends_that_have_finished_apart_each_keep_their_model(make_job: MakeJob, tmp_path: Path) -> None:
    """They meet again as the host returns, which gets one of the two."""
    kept: Models = {}
    members = exporting_at_rest(three("diloco", make_job, tmp_path), kept)
    slower = replace(members.cluster.devices[2], flops=members.cluster.devices[2].flops / 2)
    members = replace(members, cluster=replace(members.cluster, devices=(*members.cluster.devices[:2], slower)))
    apart = Partition(((C,),), 2 * MIDWAY_S, AFTER_END_S)
    back = Arrive(A, apart.at + apart.seconds)
    session = members.run((A, B, C), Crash(A, at=MIDWAY_S), apart, back, keep_s=KEEP_S)
    assert not session.errors
    assert any(not torch.equal(kept[B][name], kept[C][name]) for name in kept[B])
    members.check_exports((A, B), kept[B])
    members.check_exports((C,), kept[C])
    assert "another model" in notes(session, C)[-1]
    assert max(session.ended_at.values()) < back.at + 3.0


def test_a_friend_that_was_cut_off_until_the_end_says_so_and_does_not_replace_the_groups_model(
    make_job: MakeJob, tmp_path: Path
) -> None:
    """It keeps its copy for the host, which has long finished when it is started again."""
    kept: Models = {}
    members = exporting_at_rest(three("diloco", make_job, tmp_path), kept)
    apart = Partition(((C,),), MIDWAY_S, AFTER_END_S)
    session = members.run((A, B, C), apart, Arrive(A, apart.at + apart.seconds + 1, resumes=True), keep_s=KEEP_S)
    assert not session.errors
    assert f"finishing without an answer from {A}, {B}; {FINISHING_APART}" in notes(session, C)
    assert notes(session, C)[-1] == FINISHED_APART
    assert not [note for peer in (A, B) for note in notes(session, peer) if FINISHING_APART in note]
    assert any(not torch.equal(weights, kept[C][name]) for name, weights in members.exported(B).items())
    members.check_exports((A, B))
    members.check_exports((C,), kept[C])


@pytest.mark.parametrize("kind", LAYOUTS)
def test_a_host_that_returns_to_end_the_run_waits_for_its_friends_to_call(
    make_job: MakeJob, tmp_path: Path, kind: str
) -> None:
    members = three(kind, make_job, tmp_path, "run.steps=100")
    faults = Router(B, 0.5), Router(C, 0.5), Arrive(A, 1.0, resumes=True)
    session = members.run((A, B, C), *faults, leaves={A: MIDWAY_S}, ends={A: 1.0})
    assert [(one.stopped, one.ended_by, one.unreached) for one in session.outcomes.values()] == [(True, A, ())] * 3
    assert notes(members.run((A,), ends={A: 0.0}), A)[-1] == NOTHING_TO_END


def test_a_host_names_the_member_that_it_could_not_tell_to_end(make_job: MakeJob, tmp_path: Path) -> None:
    members = three("all-reduce", make_job, tmp_path, "run.steps=30")
    session = members.run((A, B, C), Partition(((C,),), MIDWAY_S, 100.0), ends={A: 0.6})
    assert not session.outcomes[C].stopped
    assert (session.outcomes[A].ended_by, session.outcomes[A].unreached) == (A, (C,))
    assert notes(session, A)[-1] == f"{A} has ended the run, except for {C}, which did not answer and may train on"


@pytest.mark.parametrize(
    ("kind", "stop", "note"),
    [("all-reduce", "ends", NOTHING_TO_END), *((kind, "leaves", f"not ended; {B} may train on") for kind in LAYOUTS)],
)
def test_a_host_that_nobody_calls_does_not_claim_to_have_ended_the_run(
    make_job: MakeJob, tmp_path: Path, kind: str, stop: str, note: str
) -> None:
    members = three(kind, make_job, tmp_path)
    members.run((A, B), **{stop: {A: MIDWAY_S}})
    saved = members.saved(A)
    session = members.run((A,), ends={A: 0.0})
    assert notes(session, A)[-1].endswith(note)
    assert (session.outcomes[A].stopped, session.outcomes[A].ended_by) == (True, "")
    assert members.saved(A) == saved
