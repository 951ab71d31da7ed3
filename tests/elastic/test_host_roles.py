"""The host is a member like the others, except that it wants the final model."""

from dataclasses import replace

import pytest

from runtime.worker.hosted import Members
from runtime.worker.test_adaptive import FLOPS, RUN, plan_of, train
from runtime.worker.test_slow_uplinks import PARAMETERS, STEP_S, WIDER, A, B, C
from shoal.elastic.replicas.choice import Holders
from shoal.elastic.replicas.member_state import MemberState
from shoal.elastic.replicas.rules import ReplicaRules
from shoal.elastic.reports import Compute, MemberLinks, MemberReport
from shoal.simulation.virtual.faults import Arrive, Crash, Freeze, Strain
from worlds.clusters import flat

pytestmark = pytest.mark.system

D = "p0003"
CPU = 0.01
T4 = 0.108
"""Speeds, as shares of an RTX 4090's."""
UPLINK = 0.2 * PARAMETERS / 8 / (STEP_S / 2)


def cards(*speeds, uplink=UPLINK):
    """With the proportions of an 8B model's adapter on 20 Mbit/s."""
    settings = {"latency": 0.02, "bandwidth": uplink, "up": uplink, "memory_bandwidth": 1e11}
    return flat(len(speeds), flops=6 * PARAMETERS * 192 / STEP_S, speed=dict(enumerate(speeds)), **settings)


def events(played, peer, kind):
    return [event for event in played.simulation.traces[peer].events if event.kind == kind]


def step_s(played, peer, count=20):
    """The mean time of the last steps of `peer`."""
    ends = [event.at for event in events(played, peer, "step")]
    return (ends[-1] - ends[-1 - count]) / count


def last_choice(played, peer):
    return events(played, peer, "synchronisation")[-1].fields


@pytest.fixture(scope="module")
def job(make_job):
    return make_job(*RUN, WIDER, "run.steps=60", "run.log_every=10")


@pytest.mark.parametrize(("weak", "friends"), [pytest.param(CPU, 1, marks=pytest.mark.slow), (T4, 2)])
def test_a_step_takes_no_longer_if_the_weak_machine_hosts(job, weak, friends):
    joins = train(job, cards(*[1.0] * friends, weak), numeric=False)
    hosts = train(job, cards(weak, *[1.0] * friends), numeric=False)
    assert step_s(joins, A) == pytest.approx(STEP_S / friends, rel=0.1)
    assert step_s(hosts, B) == pytest.approx(step_s(joins, A), rel=0.1)
    assert hosts.outcomes[A].step == 60


def test_friends_take_over_from_a_weak_host_that_has_begun_alone(job):
    played = train(
        job, cards(T4, 1.0, 1.0, uplink=2 * UPLINK), Arrive(B, 30.0), Arrive(C, 30.0), first=1, numeric=False
    )
    assert last_choice(played, B)["shares"] == {A: 0, B: 6, C: 6}
    assert step_s(played, B) == pytest.approx(STEP_S / 2, rel=0.1)


def test_the_friends_train_if_the_hosts_uplink_drops(job):
    drop = Strain(links=frozenset((A, peer) for peer in (B, C, D)), at=3.0, seconds=1e9, bandwidth=UPLINK / 12)
    played = train(job, cards(1.0, 1.0, 1.0, 1.0, uplink=4 * UPLINK), drop, numeric=False)
    assert played.choices[0]["shares"][A]
    shares = last_choice(played, B)["shares"]
    assert [shares.get(peer, 0) for peer in (A, B, C, D)] == [0, 4, 4, 4]
    assert step_s(played, B) == pytest.approx(STEP_S / 3, rel=0.1)
    assert "the host's uplink" in played.reports("note")[-1]["text"]


@pytest.fixture(scope="module")
def evaluated_job(make_job):
    periodic = "run.eval_every=8", "run.checkpoint_every=10", "run.keep_best=true"
    return make_job(*RUN, "run.steps=16", "mixing.period=2", *periodic)


def narrow(*speeds, bandwidth=2e4):
    return flat(len(speeds), latency=0.02, bandwidth=bandwidth, flops=FLOPS, speed=dict(enumerate(speeds)))


def hosted(job, cluster, root):
    return Members(job, plan_of(job), cluster, root)


def training_s(session, peer):
    reports = session.fields(peer, "step")
    return session.fields(peer, "done")[0]["seconds"] - reports[0]["seconds"]


def test_a_host_that_follows_the_deltas_holds_nothing_up_and_exports_the_same_model(evaluated_job, tmp_path):
    without = hosted(evaluated_job, narrow(1.0, 1.0), tmp_path / "pair").run((A, B))
    members = hosted(evaluated_job, narrow(CPU, 1.0, 1.0), tmp_path / "all")
    session = members.run((A, B, C))
    assert "local steps" in session.fields(A, "note")[0]["text"]
    assert training_s(session, B) < 1.1 * training_s(without, B)
    assert session.outcomes[A].sent_bytes < 0.2 * session.outcomes[B].sent_bytes
    assert session.outcomes[A].eval_loss == pytest.approx(without.outcomes[A].eval_loss, rel=1e-4)
    members.check_exports((A, B, C))


@pytest.mark.slow
def test_the_workers_do_not_wait_for_a_spare_that_pauses(job):
    cluster = cards(T4, 1.0, 1.0, uplink=4 * UPLINK)
    plain, paused = (train(job, cluster, *faults, numeric=False) for faults in ((), (Freeze(A, 20.0, 0.4),)))
    assert last_choice(plain, B)["shares"][A] == 0
    assert events(paused, B, "step")[-1].at == pytest.approx(events(plain, B, "step")[-1].at, abs=0.01)


@pytest.mark.parametrize("failed", [pytest.param((B,), marks=pytest.mark.slow), (B, C)])
def test_a_spare_host_goes_on_from_the_step_at_which_workers_fail(evaluated_job, tmp_path, failed):
    members = hosted(evaluated_job, narrow(0.05, 1.0, 1.0), tmp_path)
    session = members.run((A, B, C), *(Crash(peer, step=9) for peer in failed))
    assert 9 <= session.fields(A, "members")[0]["step"] <= 11
    assert not session.outcomes[A].stopped
    members.check_exports(list(session.outcomes))


def test_a_host_on_standby_gets_the_final_model(evaluated_job, tmp_path):
    job = evaluated_job.with_values({"mixing.period": 0})
    members = hosted(job, narrow(0.05, 1.0, bandwidth=5e3), tmp_path)
    session = members.run((A, B))
    assert session.fields(A, "waiting")[0]["text"] == "on standby"
    members.check_exports((A, B))


def test_a_host_stays_a_worker_while_only_it_has_what_it_has_learnt_alone(job):
    """Its slow uplink takes many steps to send a snapshot, which as a spare it could never make up for."""
    rules = ReplicaRules(job.with_values({"run.steps": 1000}), plan_of(job))
    links = {a: dict.fromkeys((A, B, C), (0.02, UPLINK / 20 if a == A else 4 * UPLINK)) for a in (A, B, C)}
    reports = {
        peer: MemberReport(held=MemberState(), compute=Compute(speed=12 / STEP_S), links=MemberLinks(near=links[peer]))
        for peer in (A, B, C)
    }
    joiners = frozenset((B, C))
    for base_age, is_worker in ((3, False), (300, True)):
        holders = Holders(lacking=joiners, caught_up=joiners, base_age=base_age, sources=(A,), host=A)
        choice = replace(rules.tuner(reports), steps=700, done=300, holders=holders).choose()
        assert (A in choice.workers) == is_worker
