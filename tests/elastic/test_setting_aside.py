"""Which members are doubted or set aside as faulty, from their reports alone."""

from dataclasses import replace

import pytest

from runtime.worker.test_adaptive import RUN, SLOW, plan_of
from shoal.core.state.best import Best
from shoal.data import Drawn, Leases
from shoal.elastic.decision import Role, decide
from shoal.elastic.replicas.doubts import mask_suspect_reports
from shoal.elastic.replicas.faulty import seniority
from shoal.elastic.replicas.member_state import NEW, MemberState, plan_recovery
from shoal.elastic.replicas.rules import ReplicaRules
from shoal.elastic.reports import Compute, Faults, MemberLinks, MemberProgress, MemberReport, Wishes, agreed_best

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
    assert decision.reason.startswith(f"no samples for {faulty}, whose deltas, updates or losses are far from")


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


def with_losses(reports, *losses):
    faults = [Faults(is_judge=True, has_streamed=True, loss=loss) for loss in losses]
    return {peer: replace(report, faults=own) for (peer, report), own in zip(reports.items(), faults, strict=True)}


def gone_on(reports, peers, line, done):
    """These members have begun a lineage of their own."""
    held = reports[peers[0]].held
    drawn = Drawn(leases=Leases(480), since=40, shares=((40, dict.fromkeys(peers, 12 // len(peers))),))
    return changed(reports, peers, held=replace(held, line=line, lines={"first": 0, line: 480}, done=done, drawn=drawn))


def doubted(reports):
    return [
        peer
        for peer, report in mask_suspect_reports(reports).items()
        if report.held.is_doubted or report.faults.has_strayed
    ]


@pytest.mark.parametrize(
    ("losses", "expected"),
    [
        ((3.0, 3.3, 2.0, 3.6), []),
        ((3.0, 3.0, 4.0, 3.0), [C]),
        ((1e30, 3.0, 3.0, None), [A]),
        ((0.01, 0.01, 0.01, 0.05), []),
        ((3.0, 3.0, 9.0, 9.0), [C, D]),
        ((3.0, 9.0, 9.0, 9.0), []),
        ((3.0, 9.0, None, None), []),
    ],
)
def test_a_member_is_doubted_if_its_loss_is_far_above_that_of_half(reports, losses, expected):
    assert doubted(with_losses(reports, *losses)) == expected


def test_losses_are_not_compared_in_a_run_that_has_only_summed_gradients(reports):
    reports = changed(changed(reports, PEERS, faults=Faults(loss=3.0)), [C], faults=Faults(loss=9.0))
    assert doubted(reports) == []


def test_doubt_needs_two_votes_and_never_falls_on_a_majority(reports):
    assert doubted(changed(reports, [A], faults=Faults(doubted=(C,)))) == []
    assert doubted(changed(reports, [A, B], faults=Faults(doubted=(C,)))) == [C]
    assert doubted(changed(reports, [A, B], faults=Faults(is_judge=True, doubted=(B, C, D)))) == []


def test_of_two_a_doubted_member_is_not_the_one_that_is_trusted(reports):
    pair = changed({A: reports[A], B: reports[B]}, [A, B], faults=Faults(is_judge=True, doubted=(A,)))
    assert seniority(mask_suspect_reports(pair), PEERS) == (B, A)


def test_a_doubted_member_is_left_out_of_the_average_when_deltas_end(reports):
    states = {
        peer: report.held for peer, report in mask_suspect_reports(with_losses(reports, 9.0, 3.0, 3.0, 3.0)).items()
    }
    moves = plan_recovery(states, [1] * len(states[A].met)).transfers
    assert {move.to for move in moves} == {*PEERS}
    assert all(move.senders == dict.fromkeys([B, C, D], 1 / 3) for move in moves)


@pytest.mark.parametrize("have_others_begun", [False, True])
def test_a_member_that_has_strayed_gives_up_its_lead_and_its_evaluations(rules, reports, have_others_begun):
    reports = gone_on(with_losses(reports, 20.0, 3.0, 3.0, 3.0), [A], "alone", done=90)
    if have_others_begun:
        reports = gone_on(reports, [B, C, D], "together", done=42)
    reports = changed(reports, [A], progress=MemberProgress(best=Best(step=80, evaluated=88, losses={})))
    assert decide(reports, None, rules).step == 90
    assert decide(mask_suspect_reports(reports), None, rules).step == reports[B].held.done
    assert agreed_best(mask_suspect_reports(reports)) is None


def test_a_somewhat_higher_loss_does_not_cost_the_work_done_while_the_others_were_away(reports):
    reports = gone_on(with_losses(reports, 5.0, 3.0, 3.0, 3.0), [A], "alone", done=90)
    assert doubted(reports) == []
    assert doubted(gone_on(reports, [B, C, D], "together", done=80)) == [A]


def test_it_remains_a_stray_on_standby_but_not_without_a_member_that_has_trained_lately(reports):
    reports = changed(gone_on(reports, [A], "alone", done=90), [A], faults=Faults(has_strayed=True))
    assert mask_suspect_reports(reports)[A].held.line == NEW
    assert mask_suspect_reports(changed(reports, [B, C, D], faults=Faults()))[A].held.line == "alone"
