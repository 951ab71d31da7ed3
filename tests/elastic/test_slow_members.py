"""A member whose update, or anything else, is slow does not slow the run for long. These are timing simulations."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from itertools import pairwise

import pytest

from elastic import crowds
from elastic.crowds import BATCH, BATCH_S, HOST, PARAMETERS, Crowd
from shoal.cluster.cards import device_names
from shoal.core.state.block import UPDATE_BYTES_PER_ELEMENT
from shoal.elastic.replicas.choice import Holders
from shoal.elastic.replicas.tuning import Tuner
from shoal.runtime.step.trainer import Trainer
from shoal.runtime.worker import work
from shoal.simulation.virtual.faults import Slowdown
from shoal.simulation.virtual.simulation import Simulation
from shoal.utils.trace import Event
from shoal.worlds.settings import WorldSettings

pytestmark = pytest.mark.system

FRIEND = "friend-1"
ALONE_S = BATCH_S["T4"]
FAST_BYTES_PER_S = 1e10


@dataclass
class Run:
    """The `events` of all members, and the host's `notes`."""

    events: list[Event]
    notes: list[str]

    def step_s(self, first: int, last: int) -> float:
        """The mean time of these steps."""
        ends = {event.fields["step"]: event.at for event in self.events if event.kind == "step"}
        return (ends[last] - ends[first]) / (last - first)

    @property
    def choices(self) -> list[dict]:
        """The fields of each ``synchronisation`` event that has changed the shares."""
        choices = [event.fields for event in self.events if event.kind == "synchronisation"]
        return [choices[0], *(after for before, after in pairwise(choices) if before["shares"] != after["shares"])]

    def steps_with(self, peer: str) -> list[int]:
        return [event.fields["step"] for event in self.events if (event.kind, event.peer) == ("step", peer)]


def run(members: int, steps: int, *faults: Slowdown, uplink: float = FAST_BYTES_PER_S, slow: float = 1.0) -> Run:
    crowd = Crowd(members=members, slow=slow, settings=(f"run.steps={steps}", "batch.adjustable=false"))
    job = crowds.job_of(crowd)
    plan = crowds.plan_of(job)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(crowds, "UPLINK_BYTES_PER_S", uplink)
        cluster = crowds.cluster_of(crowd, members)
    simulation = Simulation(cluster, WorldSettings.of(job), numeric=False, open=True, faults=faults, span_limit=0)
    notes = []

    def tell(report):
        if report.kind == "note":
            notes.append(report.fields["text"])

    def program(world):
        is_host = world.me == HOST
        own_tell = tell if is_host else lambda report: None
        return work(world, job, plan, tell=own_tell, local_workers=(world.me,), is_host=is_host)

    simulation.run(program)
    return Run(sorted((e for trace in simulation.traces.values() for e in trace.events), key=lambda e: e.at), notes)


def slow_update(peer: str, update_s: float, **when: float) -> Slowdown:
    return Slowdown(peer, update_s / (UPDATE_BYTES_PER_ELEMENT * PARAMETERS), **when)


def stall(monkeypatch, peers, seconds: float, until: float = math.inf) -> None:
    """These members lose `seconds` between their passes and their update, in which they compute nothing."""
    await_updates = Trainer._await_updates

    async def stalled(trainer, updates):
        await await_updates(trainer, updates)
        if trainer.world.me in peers and trainer.world.now() < until:
            await trainer.world.sleep(seconds)

    monkeypatch.setattr(Trainer, "_await_updates", stalled)


@pytest.mark.parametrize("uplink", [FAST_BYTES_PER_S, crowds.UPLINK_BYTES_PER_S])
def test_a_slow_update_makes_a_share_smaller_and_is_announced(uplink):
    played = run(2, 40, slow_update(FRIEND, 3.9), uplink=uplink)
    last = played.choices[-1]
    assert last["shares"] == {HOST: 6, FRIEND: 2}
    assert played.step_s(10, 38) < 0.8 * ALONE_S
    assert last["step_s"] == pytest.approx(played.step_s(10, 38), rel=0.03)


def test_a_member_whose_update_outlasts_the_others_step_is_left_out():
    played = run(2, 40, slow_update(FRIEND, 12.0))
    assert played.step_s(8, 38) < 1.01 * ALONE_S
    assert any(f"{FRIEND} takes 12 s for the optimizer's update" in note for note in played.notes)


def test_it_returns_once_its_update_is_fast_again():
    played = run(2, 240, slow_update(FRIEND, 12.0, seconds=300.0))
    assert [bool(choice["shares"].get(FRIEND)) for choice in played.choices] == [True, False, True]
    assert played.step_s(225, 238) < 0.55 * ALONE_S


def test_a_slowness_that_no_report_shows_is_left_out_and_tried_again_later(monkeypatch):
    stall(monkeypatch, {FRIEND}, 8.0)
    played = run(2, 260)
    assert [FRIEND in choice["shares"] for choice in played.choices] == [True, False, True, False]
    assert len(played.steps_with(FRIEND)) < 30
    assert played.step_s(0, 258) < 1.06 * ALONE_S
    assert any(f"no samples for {FRIEND} until step" in note for note in played.notes)


def test_a_member_that_is_suspected_wrongly_returns(monkeypatch):
    stall(monkeypatch, {HOST}, 8.0)
    played = run(2, 80)
    assert [[*choice["shares"]] for choice in played.choices][-1] == [FRIEND]
    assert played.step_s(50, 78) < 1.01 * ALONE_S


def test_a_delay_that_all_members_have_keeps_nobody_out(monkeypatch):
    stall(monkeypatch, {HOST, FRIEND}, 8.0)
    played = run(2, 80)
    assert played.choices[-1]["shares"] == {HOST: 4, FRIEND: 4}
    assert played.choices[-1]["step"] < 60


def test_a_group_does_not_try_to_do_without_each_of_its_members_in_turn(monkeypatch):
    stall(monkeypatch, device_names(4), 2.0)
    played = run(4, 90)
    assert [len(choice["shares"]) for choice in played.choices] == [4, 3, 4, 3, 4]


def test_members_whose_other_work_explains_the_delay_are_left_out_together():
    slow = "friend-2", "friend-3"
    played = run(4, 40, *(Slowdown(peer, 8.0 / (4 * PARAMETERS), label="norm") for peer in slow))
    _, choice = played.choices
    assert choice["shares"] == {HOST: 4, FRIEND: 4}
    assert played.step_s(20, 38) < 0.55 * ALONE_S


def test_a_spare_that_falls_behind_is_left_out_before_the_others_wait_for_it(monkeypatch):
    monkeypatch.setattr("shoal.mixing._spares.BACKLOG_BYTES", 1 << 40)
    played = run(2, 60, Slowdown(FRIEND, 12.0 / (4 * PARAMETERS), label="norm"), slow=0.01)
    assert [choice["shares"] for choice in played.choices] == [{HOST: 8, FRIEND: 0}, {HOST: 8}]
    assert played.choices[-1]["step"] < 20


def test_shares_end_together_whatever_the_updates():
    peers = device_names(3)
    plan = crowds.plan_of(crowds.job_of(Crowd(members=3, settings=("batch.size=512",))))
    times = Tuner(fixed={}, plan=plan, micro=BATCH, speeds=dict.fromkeys(peers, 10.0), links={})
    times = replace(times, updates=dict(zip(peers, (0.1, 10.2, 100.0), strict=True)))
    assert [*times.balanced_shares(peers).values()] == [306, 205, 1]


def test_a_newcomer_replaces_a_slow_update_although_a_weak_spare_has_been_there_longer():
    host, slow, steady, newcomer = peers = device_names(4)
    plan = crowds.plan_of(crowds.job_of(Crowd(members=4, settings=("batch.size=12",))))
    tuner = Tuner(
        fixed={},
        plan=plan,
        micro=1,
        speeds={host: 0.06, slow: 1.2, steady: 0.6, newcomer: 0.6},
        updates={host: 0.6, slow: 15.0, steady: 0.06, newcomer: 0.06},
        links={peer: {other: (0.01, FAST_BYTES_PER_S) for other in peers if other != peer} for peer in peers},
        holders=Holders(lacking=frozenset({newcomer}), sources=(host, slow, steady), host=host),
        steps=26,
    )
    present = tuner.priced({host: 0, slow: 2, steady: 10}, tuner.choose().method)
    assert {*replace(tuner, present=present).choose().workers} == {steady, newcomer}
