"""A single path between two members is cut or slow, while both reach all others."""

from __future__ import annotations

from pathlib import Path

import pytest

from runtime.elastic.test_night import KEEP_S, MIDWAY_S, STEPS, D, MakeJob, notes, three
from runtime.elastic.test_returns import steps_of
from runtime.worker.test_own_trouble import A, B, C
from shoal.core.world import Peer
from shoal.runtime.worlds.membership.voting import CUT_S
from shoal.simulation.virtual.faults import Arrive, Partition

pytestmark = pytest.mark.system


def cut(at: float, seconds: float, *paths: tuple[Peer, Peer]) -> Partition:
    return Partition((), at, seconds, links=frozenset(paths))


@pytest.mark.parametrize(("path", "waiting"), [((B, C), C), ((A, B), B)])
def test_one_end_of_a_cut_path_waits_while_the_others_train(
    make_job: MakeJob, tmp_path: Path, path: tuple[Peer, Peer], waiting: Peer
) -> None:
    members = three("all-reduce", make_job, tmp_path, "run.steps=40", "run.peer_deadline='0.15 s'")
    fault = cut(MIDWAY_S, CUT_S + 1.0, path)
    session = members.run((A, B, C), fault)
    healed_s = fault.at + fault.seconds
    third = next(peer for peer in (A, B, C) if peer not in path)
    assert sum(at < healed_s for at in steps_of(session, third, MIDWAY_S).values()) >= 5
    assert healed_s < min(steps_of(session, waiting, 2 * MIDWAY_S).values()) < healed_s + 0.5
    note = f"{waiting} cannot reach {path[0]}, and takes no part until it can"
    assert [notes(session, peer).count(note) for peer in (waiting, third)] == [1, 1]
    assert session.outcomes[A].twice == 0
    members.check_exports((A, B, C))


def test_a_newcomer_is_told_which_member_it_cannot_reach(make_job: MakeJob, tmp_path: Path) -> None:
    members = three("all-reduce", make_job, tmp_path, "run.steps=30", "run.peer_deadline='0.15 s'")
    session = members.run((A, B), Arrive(D, MIDWAY_S), cut(0.0, 1.5, (B, D)))
    assert notes(session, D)[0] == notes(session, A)[0] == f"{D} cannot reach {B}, and takes no part until it can"
    members.check_exports((A, B, D))


def test_a_host_gets_the_kept_model_from_the_members_that_it_reaches(make_job: MakeJob, tmp_path: Path) -> None:
    members = three("all-reduce", make_job, tmp_path)
    back = Arrive(A, 5.0, resumes=True)
    session = members.run((A, B, C), back, cut(2.0, KEEP_S, (A, C)), leaves={A: MIDWAY_S}, keep_s=KEEP_S)
    assert max(session.ended_at.values()) < back.at + 8.0
    assert session.outcomes[A].step == STEPS
    assert not steps_of(session, A, back.at)
    members.check_exports((A, B, C))
