"""Which members `decide` sets aside as faulty, from their reports alone."""

from dataclasses import replace

import pytest

from runtime.worker.test_adaptive import RUN, SLOW, plan_of
from shoal.data import Drawn, Leases
from shoal.runtime.elastic.decision import Role, decide
from shoal.runtime.elastic.replicas.member_state import MemberState
from shoal.runtime.elastic.replicas.rules import ReplicaRules
from shoal.runtime.elastic.reports import Compute, Faults, MemberLinks, MemberProgress, MemberReport, Wishes

pytestmark = pytest.mark.system

PEERS = A, B, C, D = [f"p{k:04d}" for k in range(4)]


@pytest.fixture(scope="module")
def rules(make_job):
    job = make_job(*RUN, "run.steps=1000")
    return ReplicaRules(job, plan_of(job))


@pytest.fixture
def reports(rules):
    """Of four members that stream deltas. The first is the host."""
    held = MemberState(
        line="first",
        lines={"first": 0},
        trunk="first",
        local=True,
        undoable=0,
        done=40,
        met=(40,) * len(plan_of(rules.job).blocks),
        drawn=Drawn(leases=Leases(), since=0, shares=((0, dict.fromkeys(PEERS, 3)),)),
    )
    return {
        peer: MemberReport(
            held=held,
            compute=Compute(machine=peer, speed=10.0, micro=4),
            links=MemberLinks(near={other: SLOW for other in PEERS if other != peer}),
            wishes=Wishes(is_host=peer == A),
            faults=Faults(is_judge=True),
        )
        for peer in PEERS
    }


def changed(reports, peers, **fields):
    return reports | {peer: replace(reports[peer], **fields) for peer in peers}


def accusing(reports, judges, *suspects):
    return changed(reports, judges, faults=Faults(is_judge=True, suspects=suspects))


@pytest.mark.parametrize("faulty", [A, C])
def test_a_member_that_most_judges_suspect_has_no_part_in_the_epoch(rules, reports, faulty):
    decision = decide(accusing(reports, [A, B, D], faulty), None, rules)
    without = decide({peer: report for peer, report in reports.items() if peer != faulty}, None, rules)
    assert decision.with_role(Role.STANDBY) == (faulty,)
    assert decision.order == without.order
    assert decision.reason.startswith(f"no samples for {faulty}, whose deltas or updates keep being far too large")


def test_half_of_the_judges_set_nobody_aside_and_other_members_have_no_vote(rules, reports):
    reports = accusing(reports, [A, B], C, C)
    assert decide(reports, None, rules).active == (A, B, C, D)
    assert decide(changed(reports, [D], faults=Faults()), None, rules).active == (A, B, D)


def test_the_other_devices_of_its_machine_go_with_it(rules, reports):
    reports = changed(reports, [D], compute=reports[C].compute)
    assert decide(accusing(reports, PEERS, C), None, rules).active == (A, B)


def test_it_stays_aside_until_it_restarts_and_is_then_the_junior(rules, reports):
    first = decide(reports, None, rules)
    aside = decide(changed(reports, [A], faults=Faults(is_set_aside=True)), first, rules)
    restarted = decide(reports, aside, rules)
    assert [each.order.seniority for each in (first, aside, restarted)] == [(A, B, C, D), (B, C, D), (B, C, D, A)]


def test_it_does_not_train_on_when_it_is_left_alone(rules, reports):
    decision = decide({C: replace(reports[C], faults=Faults(is_set_aside=True))}, None, rules)
    assert decision.lacking.startswith(f"only {C} has the model, and is set aside as faulty")


def test_it_gets_the_final_model(rules, reports):
    reports = changed(reports, [A], faults=Faults(is_set_aside=True))
    finished = changed(reports, [B, C, D], progress=MemberProgress(finished=True))
    assert decide(reports, None, rules).order.hands_over
    assert A in decide(finished, None, rules).active
