"""`shoal worth` predicts the decision of a run, and a run's log reproduces its decisions."""

import json
from dataclasses import replace
from itertools import pairwise
from random import Random

import pytest
import torch
from pydantic import TypeAdapter
from torch.utils.flop_counter import FlopCounterMode

from elastic.test_host_roles import T4, UPLINK, cards
from runtime.worker.test_adaptive import RUN, plan_of, train
from runtime.worker.test_pooled_faults import CLUSTER
from runtime.worker.test_pooled_faults import RUN as POOL
from runtime.worker.test_slow_uplinks import PARAMETERS, STEP_S, WIDER, B, C
from shoal.analysis.predict.worth import Homes, predict_worth
from shoal.cluster.cards import ATTAINED, Card
from shoal.core.state.matrices import divide
from shoal.elastic.decision import Role, decide
from shoal.elastic.meeting import ROLES, digest
from shoal.elastic.replicas.member_state import MemberState
from shoal.elastic.replicas.rules import ReplicaRules
from shoal.elastic.reports import MemberReport
from shoal.elastic.stages.messages import StageState
from shoal.elastic.stages.placement import Placement
from shoal.elastic.stages.pool_plans import planned
from shoal.elastic.stages.rules import StageRules
from shoal.optim.muon import orthogonal
from shoal.runtime.worker import RunFolder, work
from shoal.simulation.virtual.faults import Arrive, Crash
from shoal.simulation.virtual.simulation import Simulation
from soak import some

pytestmark = pytest.mark.system

TFLOPS = 6 * PARAMETERS * 192 / STEP_S / ATTAINED / 1e12
CARDS = [Card(f"{speed:g}", speed * TFLOPS, 8) for speed in (0.02, T4, 0.15, 0.43, 1.0)]
STEPS = 40


def drawn_group(seed):
    """Cards, and their uplink."""
    random = Random(seed)
    return random.choices(CARDS, k=random.randint(2, 5)), UPLINK * random.choice((0.25, 1, 2, 10, 100, 2000))


@pytest.fixture(scope="module")
def job(make_job):
    return make_job(*RUN, WIDER, f"run.steps={STEPS}", "run.log_every=20", "run.precision=float32")


def events_of(simulation, kind):
    events = [event for trace in simulation.traces.values() for event in trace.events if event.kind == kind]
    return sorted(events, key=lambda event: event.at)


@pytest.mark.parametrize("seed", some(range(50), 2))
def test_the_prediction_has_the_roles_and_the_step_time_of_the_run(job, seed):
    group, uplink = drawn_group(seed)
    prediction = predict_worth(job, group, uplink, may_quantise=False)
    homes = Homes(job, uplink)
    host = homes.alone(group[0], prediction.frozen)
    simulation = Simulation(homes.cluster(group), open=True, numeric=False, wait_deadline=1e4)
    simulation.run(lambda world: work(world, host.job, host.plan))
    (decision,) = (event.fields for event in events_of(simulation, ROLES) if event.fields["step"] < STEPS)
    assert decision["roles"] == prediction.roles
    worker = next(peer for peer, role in prediction.roles.items() if role is Role.WORKER)
    ends = [event.at for event in events_of(simulation, "step") if event.peer == worker]
    assert (ends[-1] - ends[7]) / (STEPS - 8) == pytest.approx(prediction.step_s, rel=0.1)


def test_muons_products_count_in_the_plan_the_prediction_and_the_simulation(job):
    job = job.with_values({"optimizer.name": "muon", "run.steps": 6})
    homes = Homes(job, UPLINK)
    card = CARDS[-1]
    host = homes.alone(card, job.model.adapt.frozen)
    with FlopCounterMode(display=False) as counter:
        for piece in (piece for block in host.plan.blocks for piece in block.slices):
            if piece.name in divide(homes.arranger.model).hidden:
                orthogonal(torch.ones(piece.shape, device="meta"))
    assert sum(block.update_flops for block in host.plan.blocks) == counter.get_total_flops()

    step_s = predict_worth(job, [card, card], UPLINK, may_quantise=False).alone_s
    simulation = Simulation(homes.cluster([card]), open=True, numeric=False)
    simulation.run(lambda world: work(world, host.job, host.plan))
    *_, before, last = events_of(simulation, "step")
    assert step_s > 1.2 * STEP_S
    assert last.at - before.at == pytest.approx(step_s, rel=0.03)


@pytest.mark.parametrize("seed", some(range(50), 1))
def test_a_further_member_never_worsens_the_prediction(job, seed):
    """A spare may cost a per cent."""
    group, uplink = drawn_group(seed)
    longer = job.with_values({"run.steps": 1000})
    counts = range(1, len(group) + 1)
    times = [predict_worth(longer, group[:count], uplink, may_quantise=False).together_s for count in counts]
    assert all(more <= 1.01 * fewer for fewer, more in pairwise(times)), times


def test_owners_that_take_turns_on_full_links_keep_the_predicted_pace(job, monkeypatch):
    monkeypatch.setattr(
        "shoal.mixing.pricing.prices.steps_per_exact_step", lambda options, **settings: 1.0
    )  # a short run
    longer = job.with_values({"run.steps": 100, "mixing.name": "adaptive", "mixing.period": 24, "batch.size": 64})
    group = [CARDS[-1]] * 8
    share_s = STEP_S * 64 / job.batch.size / 8
    uplink = 0.0105 * PARAMETERS / share_s  # two hops of signs at this period, and 8 % more
    prediction = predict_worth(longer, group, uplink, may_quantise=False)
    homes = Homes(longer, uplink)
    host = homes.alone(group[0], prediction.frozen)
    simulation = Simulation(homes.cluster(group), open=True, numeric=False, wait_deadline=1e4)
    simulation.run(lambda world: work(world, host.job, host.plan))
    ends = [event.at for event in events_of(simulation, "step") if event.peer == "host"]
    assert set(prediction.roles.values()) == {Role.WORKER}
    assert (ends[-1] - ends[39]) / 60 == pytest.approx(prediction.step_s, rel=0.1)


def test_a_run_and_its_prediction_say_when_their_cost_in_loss_is_extrapolated(make_job):
    job = make_job(*RUN, WIDER, "run.steps=8", "mixing.name=adaptive", "mixing.codec=fp16")
    played = train(job, cards(1.0, 1.0, uplink=UPLINK), numeric=False)
    prediction = predict_worth(job, [CARDS[-1]] * 2, UPLINK, may_quantise=False)
    assert prediction.unmeasured == ["gradients in fp16"]
    assert played.reports("step")[-1]["unmeasured"] == prediction.unmeasured


def replayed(simulation, held_type, rules):
    """The decisions that follow from the logged reports, each checked against its logged digest."""
    logged = [json.loads(json.dumps(event.fields)) for event in events_of(simulation, ROLES)]
    adapter = TypeAdapter(dict[str, MemberReport[held_type]])
    decisions = {"": None}
    for fields in logged:
        decision = decide(
            adapter.validate_python(fields["reports"]), decisions[fields["previous"]], rules, fields["bypassed"]
        )
        assert digest(decision) == fields["digest"]
        decisions[fields["digest"]] = decision
    return [decisions[fields["digest"]] for fields in logged]


def test_the_log_reproduces_the_decisions_of_replicas(job):
    faults = Arrive(B, 8.0), Arrive(C, 9.0), Crash(C, step=30)
    played = train(job, cards(0.3, 1.0, 1.0, uplink=4 * UPLINK), *faults, first=1, numeric=False)
    decisions = replayed(played.simulation, MemberState, ReplicaRules(job, plan_of(job)))
    assert any(decision.with_role(Role.CATCHING_UP) for decision in decisions)
    assert len({decision.active for decision in decisions}) >= 3


def test_the_log_reproduces_the_decisions_of_a_pool(make_job, tmp_path):
    job = make_job(*POOL)
    plan = planned(job, replace(CLUSTER, devices=CLUSTER.devices[:2]))
    simulation = Simulation(CLUSTER, faults=[Crash(B, step=3)], open=True, peer_deadline=0.05, threads=1)

    async def program(world):
        await work(world, job, plan, folder=RunFolder(tmp_path / world.me).make(), cluster=CLUSTER)

    simulation.run(program, peers=CLUSTER.peers[:3])
    decisions = replayed(simulation, StageState, StageRules(job, initial=Placement(plan, CLUSTER)))
    assert B in decisions[0].active
    assert B not in decisions[-1].roles
