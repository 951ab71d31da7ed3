"""Roles change only for a gain, and members that keep failing get none."""

from dataclasses import replace
from itertools import pairwise
from random import Random

import pytest

from elastic.test_host_roles import UPLINK, cards, events
from runtime.worker.test_adaptive import RUN, plan_of, train
from runtime.worker.test_slow_uplinks import STEP_S, WIDER, A, B, C
from shoal.core.world import Members
from shoal.elastic.decision import Role, decide
from shoal.elastic.lapses import Lapses, lapses_per_s
from shoal.elastic.replicas.member_state import MemberState
from shoal.elastic.replicas.rules import ReplicaRules
from shoal.elastic.reports import Compute, MemberLinks, MemberReport
from shoal.runtime.worker import work
from shoal.simulation.virtual.faults import Partition
from shoal.simulation.virtual.simulation import Simulation

pytestmark = pytest.mark.system

PEERS = [f"p{k:04d}" for k in range(16)]


@pytest.fixture(scope="module")
def rules(make_job):
    job = make_job(*RUN, WIDER, "run.steps=1000")
    return ReplicaRules(job, plan_of(job))


def measured(rules, random, *, noise, speeds=None):
    """Of sixteen T4s, of which only some are worth their traffic."""
    held = MemberState(met=(0,) * len(plan_of(rules.job).blocks))

    def noisy(value):
        return value * random.uniform(1 - noise, 1 + noise)

    return {
        peer: MemberReport(
            held=held,
            compute=Compute(machine=peer, speed=noisy(1.5 * (speeds or {}).get(peer, 1.0)), micro=4),
            links=MemberLinks(near={other: (noisy(0.02), noisy(UPLINK)) for other in PEERS if other != peer}),
        )
        for peer in PEERS
    }


@pytest.mark.parametrize("noise", [pytest.param(1e-9, marks=pytest.mark.slow), 0.08])
def test_noise_in_speeds_and_links_changes_no_role(rules, noise):
    random = Random(0)
    first = decision = decide(measured(rules, random, noise=noise), None, rules)
    afresh = set()
    for _ in range(3):
        reports = measured(rules, random, noise=noise)
        decision = decide(reports, decision, rules)
        afresh.add(decide(reports, None, rules).active)
        assert decision.roles == first.roles
    assert len(afresh) > 1


@pytest.mark.parametrize(("factor", "stays"), [(0.55, True), (0.1, False)])
def test_a_single_low_reading_of_a_link_changes_nothing_but_a_slow_link_does(rules, factor, stays):
    reports = measured(rules, Random(0), noise=0.0)
    first = decide(reports, None, rules)
    for sender, receiver in pairwise(first.active):
        near = {**reports[sender].links.near, receiver: (0.02, factor * UPLINK)}
        reports[sender] = replace(reports[sender], links=MemberLinks(near=near))
    assert (decide(reports, first, rules).order.choice == first.order.choice) == stays


def test_a_worker_gives_way_only_to_a_member_that_is_clearly_faster(rules):
    random = Random(0)
    first = decide(measured(rules, random, noise=0.0), None, rules)
    worker = first.with_role(Role.WORKER)[-1]
    reports = measured(rules, random, noise=0.0)
    tuner = rules.tuner(reports)
    assert replace(tuner, steps=1000).gain(first.order.choice, worker, 1.5 * 0.97) == 1
    assert replace(tuner, steps=1000).gain(first.order.choice, worker, 1.5 * 0.5) > 1.1
    for speed, stays in ((0.9, True), (0.5, False)):
        decision = decide(measured(rules, random, noise=0.0, speeds={worker: speed}), first, rules)
        assert (decision.roles == first.roles) == stays


def test_only_repeated_and_recent_failures_count():
    lapses = Lapses()

    def report(now, *peers):
        return lapses.report(Members(epoch=0, since=0, peers=peers), now)

    report(0.0, A, B)
    report(10.0, A)
    assert report(15.0, A, B) == {}
    report(50.0, A)
    assert report(55.0, A, B) == {B: 40.0}
    assert lapses.take_recovered(150.0) == []
    assert lapses.take_recovered(200.0) == [B]
    assert report(200.0, A, B) == {}


def test_the_failures_are_blamed_on_the_member_that_all_others_lose():
    intervals = {A: {C: 40.0}, B: {C: 40.0}, C: {A: 40.0, B: 40.0}}
    assert lapses_per_s(intervals, (A, B)) == 0
    assert lapses_per_s(intervals, (A, B, C)) == lapses_per_s(intervals | {C: {}}, (A, B, C)) == 1 / 40


def outages(peer, count):
    """In proportion to the steps, as 6 s of every 40 are to a step of 3.8 s."""
    return [Partition(((peer,),), 4.0 + 9.0 * k, 1.4) for k in range(count)]


@pytest.fixture(scope="module")
def job(make_job):
    return make_job(*RUN, WIDER, "run.steps=160", "run.log_every=40", 'run.peer_deadline="0.5 s"')


def test_a_member_that_keeps_failing_slows_nobody(job):
    without = train(job, cards(1.0, 1.0, uplink=4 * UPLINK), numeric=False)
    played = train(job, cards(1.0, 1.0, 1.0, uplink=4 * UPLINK), *outages(C, 8), numeric=False)
    assert any("keeps failing" in note["text"] for note in played.reports("note"))
    assert played.seconds < 1.05 * without.seconds


def test_a_member_that_has_stopped_failing_trains_again(job):
    longer = job.with_values({"run.steps": 200})  # so that the steps after its return repay its catching up
    played = train(longer, cards(1.0, 1.0, 1.0, uplink=4 * UPLINK), *outages(C, 2), numeric=False)
    assert any("has become steady" in event.fields["reason"] for event in events(played, A, "renewal"))
    assert played.choices[-1]["shares"] == {A: 4, B: 4, C: 4}


def test_the_host_goes_on_while_its_only_friend_keeps_failing(job):
    played = train(job, cards(1.0, 1.0, uplink=4 * UPLINK), *outages(B, 15), numeric=False)
    assert not events(played, A, "standby")
    assert played.ends[-1] < 1.05 * job.run.steps * STEP_S


def test_long_records_on_full_uplinks_are_not_taken_for_slow_links(make_job, monkeypatch):
    """A step in which one member computes for longer is overdue at all others, whose uplinks are busy with deltas."""
    monkeypatch.setattr(
        "shoal.mixing.pricing.prices.steps_per_exact_step", lambda options, **settings: 1.0
    )  # a short run
    job = make_job(*RUN, WIDER, "run.steps=24", "mixing.period=12")
    cluster = cards(*[0.1] * 6, uplink=0.7 * UPLINK)

    def pace(seed):
        random = Random(seed)
        return lambda seconds: (
            lambda work, start: seconds(work, start) * (random.uniform(0.6, 1.9) if start > 15 else 1)
        )

    simulation = Simulation(cluster, open=True, numeric=False, paces={peer: pace(peer) for peer in cluster.peers})
    plan = plan_of(job)
    simulation.run(lambda world: work(world, job, plan))
    logged = [event for trace in simulation.traces.values() for event in trace.events]
    first = next(event.fields for event in logged if event.kind == "roles")
    assert set(first["roles"].values()) == {"worker"}
    assert not [event for event in logged if event.kind == "link-stalled"]
    assert not [event for event in logged if event.kind == "renewal" and "link" in event.fields["reason"]]
