"""GRPO in simulated workers: against TRL, against one process, and with members that are slow or lack the rewards."""

from __future__ import annotations

import math
import runpy
from contextlib import contextmanager
from dataclasses import replace
from unittest.mock import patch

import peft
import pytest
import torch
import transformers

import reward_jobs
from runtime.worker.hosted import Members
from runtime.worker.pipelines import trained
from shoal import cluster as clusters
from shoal import job as jobs
from shoal.core import loading
from shoal.errors import UserError
from shoal.models.adapters import lora
from shoal.models.generation import prefix_tree
from shoal.planners import planning
from shoal.rewards.functions import RewardFunctions
from shoal.runtime.worker.worker import assemble
from shoal.simulation.jobs import rehearse
from shoal.simulation.virtual.faults import Arrive, Crash
from shoal.simulation.virtual.simulation import Simulation
from shoal.tasks._rewarded import Group, Rollout
from shoal.tasks.grpo import Grpo
from worlds.clusters import flat

pytestmark = pytest.mark.system

SGD = {"optimizer__name": "sgd", "optimizer__lr": 1.0, "optimizer__momentum": 0.0, "optimizer__weight_decay": 0.0}
SGD |= {"optimizer__clip": 1e9, "schedule__name": "constant"}
FEW_ADAPTERS = {"model__adapt__targets": ["v_proj"]}
HOST = "p0000"
FRIEND = "p0001"


@pytest.fixture
def seen():
    with recorded_groups() as calls:
        yield calls


@contextmanager
def recorded_groups():
    """The groups of each call of `Grpo.micro_batches`. No capture runs it, so graphs may still be shared."""
    calls = []
    original = Grpo.micro_batches

    def recording(task, groups, most_positions):
        calls.append(groups)
        return original(task, groups, most_positions)

    with patch.object(Grpo, "micro_batches", recording):
        yield calls


@pytest.mark.parametrize("shares", [True, False], ids=["prefix trees", "padded rows"])
@pytest.mark.filterwarnings("ignore:You are using 'rollout_func'")
def test_a_step_has_the_loss_and_the_gradients_of_trl(tmp_path, seen, shares):
    import datasets
    import trl

    keys = {"grpo__weights": [1.0, 0.5], "grpo__temperature": 0.8, "batch__size": 10, "model__share_prefixes": shares}
    keys["grpo__max_tokens"] = 12
    job = jobs.load(reward_jobs.write(tmp_path, "letters", "named", **SGD, **keys))
    plan = planning.plan(job, clusters.local(1))

    async def program(world):
        parts = assemble(world, job, plan)
        await parts.trainer.step(0)  # so that both factors have gradients
        before = {name: value.clone() for name, value in parts.loaded.model.state_dict().items()}
        tally = await parts.trainer.step(1)
        return before, parts.loaded.model.state_dict(), tally.mean(), parts.trainer.samples(1)

    ((before, after, loss, samples),) = Simulation(clusters.local(1), threads=1).run(program).values()
    rollouts = [rollout for group in seen[1] for rollout in group.rollouts]
    assert {group.is_constant for group in seen[1]} == {rollout.truncated for rollout in rollouts} == {True, False}
    assert None in [rollout.reward for rollout in rollouts]

    def same_rollouts(prompts, trainer):
        ids = tokenizer.apply_chat_template(prompts, add_generation_prompt=True)["input_ids"]
        return {"prompt_ids": ids, "completion_ids": [rollout.tokens for rollout in rollouts], "logprobs": None}

    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "model")
    functions = runpy.run_path(str(tmp_path / "scores.py"))
    settings = {
        "num_generations": 4,
        "per_device_train_batch_size": 40,
        "max_completion_length": 12,
        "temperature": 0.8,
    }
    settings |= {"scale_rewards": "none", "reward_weights": [1.0, 0.5], "gradient_checkpointing": False}
    trainer = trl.GRPOTrainer(
        transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "model"),
        reward_funcs=[functions["letters"], functions["named"]],
        args=trl.GRPOConfig(str(tmp_path / "trl"), use_cpu=True, bf16=False, report_to="none", **settings),
        train_dataset=datasets.Dataset.from_list(reward_jobs.PROMPTS),
        processing_class=tokenizer,
        peft_config=peft.LoraConfig(r=8, lora_alpha=16, target_modules="all-linear"),
        rollout_func=same_rollouts,
    )
    trainer.model.train().load_state_dict(before)
    trainer.current_gradient_accumulation_steps = 1
    batch = trainer._prepare_inputs([reward_jobs.PROMPTS[sample] for sample in samples for _ in range(4)])
    expected = trainer.compute_loss(trainer.model, batch)
    expected.backward()
    assert abs(loss) > 1e-3
    assert loss == pytest.approx(expected.item(), rel=1e-4)
    gradients = {name: p.grad for name, p in trainer.model.named_parameters() if p.requires_grad}
    assert min(gradient.abs().max() for gradient in gradients.values()) > 1e-5
    torch.testing.assert_close(
        {name: before[name] - after[name] for name in gradients}, gradients, atol=1e-7, rtol=1e-4
    )


def trained_weights(job, workers):
    return trained(job, planning.plan(job, clusters.local(workers)), workers, steps=4).values()


@pytest.fixture(scope="module")
def one_worker(tmp_path_factory):
    """A job, and the weights that one worker ends with. With this seed, steps have every number of constant groups."""
    keys = {"batch__size": 2, "batch__micro": 1, "run__precision": "float64", "run__seed": 2}
    file = reward_jobs.write(tmp_path_factory.mktemp("letters"), "letters", **SGD, **FEW_ADAPTERS, **keys)
    with recorded_groups() as seen:
        (weights,) = trained_weights(jobs.load(file), 1)
    assert {sum(group.is_constant for group in groups) for groups in seen} == {0, 1, 2}
    return file, weights


@pytest.mark.parametrize(
    ("workers", "settings"),
    [(2, []), (2, ["plan.name=even", "plan.recompute=true"]), (4, ["plan={name='megatron', pipeline=2, tensor=1}"])],
    ids=["replicas", "stages", "replicas of stages"],
)
def test_several_workers_equal_one(one_worker, workers, settings):
    file, expected = one_worker
    for own in trained_weights(jobs.load(file, settings), workers):
        torch.testing.assert_close(own, {name: expected[name] for name in own}, atol=1e-6, rtol=0)


def test_stale_tokens_are_weighted_or_left_out_and_constant_groups_need_no_pass(tmp_path):
    loaded = loading.load(jobs.load(reward_jobs.write(tmp_path, "brief")))
    factors = lora.factors(loaded.model)["B"]
    ids = torch.tensor([[[7, 8, 9, 10, 11]]])
    current = prefix_tree.log_probabilities(loaded.model, ids[..., :-1], ids[..., 1:])[0, 0, 1:]
    stale = [current[0].item() - math.log(2), math.log(0.99), -200.0]
    signal = Group([7, 8], [Rollout(tokens=[9, 10, 11], reward=103.0, stale=stale), Rollout(tokens=[9], reward=101.0)])
    constant = Group([7], [Rollout(tokens=[12, 13], reward=0.1)] * 3)
    (batch,), skipped = loaded.task.micro_batches([signal, constant], 100)
    assert (batch.positions, skipped) == (4, 6)
    total, count = loaded.loss(loaded.model, batch.tensors)
    assert (total.item(), count) == (pytest.approx(-2 + 1, abs=1e-5), 4)
    torch.testing.assert_close(
        torch.autograd.grad(total, factors), torch.autograd.grad(-current[0], factors), atol=1e-5, rtol=1e-4
    )


@pytest.mark.parametrize("stages", [1, 2])
def test_plans_leave_room_for_the_key_value_cache(tmp_path, monkeypatch, stages):
    job = jobs.load(
        reward_jobs.write(tmp_path, "brief", **FEW_ADAPTERS, plan__name="even" if stages > 1 else "data-parallel")
    )

    def planned_bytes():
        plan = planning.plan(job, clusters.local(stages))
        return sum(map(plan.planned_bytes, plan.peers))

    with_cache = planned_bytes()
    monkeypatch.setattr(Grpo, "cached_tokens", lambda task, corpus: 0)
    model = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "model")
    cache = model(torch.zeros(4 * 4, 11 + 5, dtype=torch.int64)).past_key_values
    assert with_cache - planned_bytes() == pytest.approx(sum(2 * layer.keys.nbytes for layer in cache.layers))


def homes(*speeds):
    cluster = flat(len(speeds), latency=1e-3, bandwidth=1e8, flops=1e7)
    devices = [replace(each, flops=speed * 1e6) for each, speed in zip(cluster.devices, speeds, strict=True)]
    return replace(cluster, devices=tuple(devices))


@pytest.mark.parametrize(("planner", "crash_s"), [("data-parallel", 0.8), ("even", 1.5)])
def test_a_member_without_the_function_sends_its_answers_and_waits_for_the_owner(tmp_path, planner, crash_s):
    keys = {"run__steps": 4, "run__precision": "float64", "run__checkpoint_every": 1, "data__held_out": 0.2}
    job = jobs.load(reward_jobs.write(tmp_path, "brief", **SGD, **FEW_ADAPTERS, **keys, plan__name=planner))
    cluster = homes(10, 10)
    own = {FRIEND: job.with_values({"grpo.run_functions": False})}
    members = Members(job, planning.plan(job, cluster), cluster, tmp_path / "pair", own_jobs=own)
    callers = set()
    load = RewardFunctions.load
    with patch.object(RewardFunctions, "load", lambda self, name: callers.add(self) or load(self, name)):
        session = members.run(cluster.peers, Crash(peer=HOST, at=crash_s), Arrive(peer=HOST, at=15.0))
    assert len(callers) == 2  # the host, before and after its crash
    (waiting, *_) = [each for each in session.fields(FRIEND, "waiting") if "--allow scores:brief" in each["text"]]
    assert 0 < waiting["step"] < 4
    alone = Members(job, planning.plan(job, homes(10)), homes(10), tmp_path / "alone")
    expected = alone.run([HOST]).outcomes[HOST]
    assert session.outcomes[FRIEND].eval_loss == pytest.approx(expected.eval_loss)
    torch.testing.assert_close(members.exported(FRIEND), alone.exported(HOST), atol=1e-6, rtol=0)


def test_a_function_that_executes_answers_is_refused_only_among_members(tmp_path):
    job = jobs.load(reward_jobs.write(tmp_path, "runs", layers=1, **FEW_ADAPTERS, run__steps=2))
    cluster = homes(10)
    plan = planning.plan(job, cluster)
    assert rehearse(job, cluster, plan).or_raise().outcomes[HOST].step == 2
    with pytest.raises(UserError, match="scores:runs executes answers outside a sandbox"):
        rehearse(job, cluster, plan, open=True).or_raise()


def test_similar_members_keep_equal_shares_and_claim_no_speed_up(tmp_path):
    keys = {"run__steps": 5, "batch__size": 8, "mixing__name": "adaptive"}
    job = jobs.load(reward_jobs.write(tmp_path, "brief", layers=1, **FEW_ADAPTERS, **keys))
    cluster = homes(2.4, 1.8)
    events = rehearse(job, cluster, planning.plan(job, homes(1, 1)), open=True).or_raise().traces[HOST].events
    last_choice = [event.fields for event in events if event.kind == "synchronisation"][-1]
    assert last_choice["speeds"][HOST] > 1.2 * last_choice["speeds"][FRIEND] > 0
    assert last_choice["shares"] == {HOST: 4, FRIEND: 4}
    assert {event.fields["alone_s"] for event in events if event.kind == "contributions"} == {None}


def test_shares_follow_speed_and_a_spare_only_generates(tmp_path, seen):
    keys = {"run__steps": 12, "batch__size": 8, "mixing__name": "adaptive", "mixing__late": False}
    job = jobs.load(reward_jobs.write(tmp_path, "brief", layers=1, **FEW_ADAPTERS, **keys))
    cluster = homes(1.8, 0.9, 0.15)
    result = rehearse(job, cluster, planning.plan(job, homes(1, 1, 1)), open=True).or_raise()
    events = result.traces[HOST].events
    last_choice = [event.fields for event in events if event.kind == "synchronisation"][-1]
    fast, slow, spare = last_choice["shares"].values()
    assert fast > slow > spare == 0
    used = [event.fields for trace in result.traces.values() for event in trace.events if event.kind == "stale-group"]
    assert {(fields["source"], fields["staleness"]) for fields in used} == {("p0002", 4)}
    assert len(used) == sum(any(group.rollouts[0].stale for group in groups) for groups in seen)
    assert len({outcome.digest for outcome in result.outcomes.values()}) == 1
