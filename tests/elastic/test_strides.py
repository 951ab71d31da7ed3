"""A group that is larger than the job's batch takes several steps at once, and the run still follows its samples."""

from collections import Counter

import pytest

from runtime.worker.hosted import Members
from runtime.worker.test_adaptive import FAST, RUN, homes, plan_of, train
from shoal import optim
from shoal.mixing.deltas.group_rule import lr_factor
from shoal.runtime.step.trainer import Trainer
from shoal.simulation.virtual.faults import Arrive, Crash, Part
from soak import some

pytestmark = pytest.mark.system

BATCH = 2
STEPS = 41
"""Not a multiple of the stride."""
MEMBERS = 6
SMALL_BATCH = (*RUN, f"batch={{size={BATCH}, micro={BATCH}, adjustable=true}}", f"run.steps={STEPS}", "mixing.period=2")
LAST = f"p{MEMBERS - 1:04d}"


@pytest.fixture(autouse=True)
def free_of_loss(monkeypatch):
    """So short a run would not repay a larger batch."""
    monkeypatch.setattr("shoal.mixing.pricing.prices.steps_per_exact_step", lambda options, **settings: 1.0)
    monkeypatch.setattr("shoal.elastic.replicas.rules.MOST_STRIDE", 3)


@pytest.fixture
def turns(monkeypatch):
    """The member, the step, the positions, the learning rate and the first decay of each turn."""
    recorded = []
    step = Trainer.step

    async def recording(trainer, t):
        try:
            return await step(trainer, t)
        finally:
            me = trainer.world.me
            positions = [position for span in trainer.drawn.spans(t, me) for position in range(*span)]
            block = trainer.blocks[0]
            recorded.append((me, t, positions, block.lr, block.group()["betas"][0]))

    monkeypatch.setattr(Trainer, "step", recording)
    return recorded


def seen(turns):
    return Counter(position for _, _, positions, _, _ in turns for position in positions)


def test_samples_schedule_reports_and_evaluations_follow_the_jobs_steps(make_job, turns):
    job = make_job(*SMALL_BATCH, "run.eval_every=10", "run.log_every=8")
    played = train(job, homes(MEMBERS, FAST))
    (choice,) = played.choices
    assert [*choice["shares"].values()] == [1] * MEMBERS
    assert seen(turns) == Counter(range(STEPS * BATCH))
    assert [fields["step"] for fields in played.reports("step")] == [9, 18, 24, 33, 41]
    assert [fields["step"] for fields in played.reports("eval")] == [12, 21, 30, 41]
    assert {(outcome.step, outcome.digest) for outcome in played.stayed} == {(STEPS, played.stayed[0].digest)}
    rate = optim.learning_rate(**dict(job.schedule), base=job.optimizer.lr, steps=STEPS)
    rounds = STEPS * BATCH / MEMBERS / choice["mixing"]["period"]
    factor = lr_factor(1, MEMBERS, choice["mixing"]["momentum"], rounds)
    rates = {t: lr for _, t, _, lr, _ in turns}
    assert rates == pytest.approx({t: factor * rate(t) for t in range(0, STEPS, 3)})
    losses = [fields["loss"] for fields in played.reports("eval")]
    assert losses == sorted(losses, reverse=True)


def test_members_take_equal_shares_although_the_batch_does_not_divide_among_them(make_job, turns):
    played = train(make_job(*SMALL_BATCH, "run.eval_every=10"), homes(5, FAST))
    (choice,) = played.choices
    assert [*choice["shares"].values()] == [1] * 5
    assert seen(turns) == Counter(range(STEPS * BATCH))
    assert [fields["step"] for fields in played.reports("eval")] == [10, 20, 30, 40, 41]
    assert {(outcome.step, outcome.digest) for outcome in played.stayed} == {(STEPS, played.stayed[0].digest)}


def test_the_settings_return_to_those_of_one_machine_when_the_friends_leave(make_job, turns):
    job = make_job(*SMALL_BATCH)
    cluster = homes(MEMBERS, FAST)
    train(job, cluster, *(Part(peer, 0.3) for peer in cluster.peers[1:]))
    (_, _, _, _, first_decay), *_, (_, t, positions, lr, last_decay) = turns
    rate = optim.learning_rate(**dict(job.schedule), base=job.optimizer.lr, steps=STEPS)
    assert (first_decay, last_decay) == (0.5, 0.9)
    assert (t, len(positions), lr) == (STEPS - 1, BATCH, rate(t))


@pytest.mark.parametrize("seed", some(range(12), 1))
def test_no_sample_is_skipped_when_members_come_and_go(make_job, turns, seed):
    """Those whose work was lost are drawn again, instead of the run's last ones."""
    job = make_job(*SMALL_BATCH, "run.steps=100")
    faults = Arrive(LAST, 0.1 + 0.03 * seed), Crash("p0001", 0.7 + 0.02 * seed), Part("p0002", 0.72 + 0.05 * seed)
    played = train(job, homes(MEMBERS, FAST), *faults, first=MEMBERS - 1)
    assert len({sum(choice["shares"].values()) for choice in played.choices}) > 1
    (again,) = {outcome.again for outcome in played.stayed}
    assert seen(turns).keys() == set(range(100 * BATCH - again))
    assert {(outcome.step, outcome.digest) for outcome in played.stayed} == {(100, played.stayed[0].digest)}


def test_one_member_resumes_a_groups_run_with_the_next_sample(make_job, turns, tmp_path):
    job = make_job(*SMALL_BATCH, "run.checkpoint_every=10")
    cluster = homes(MEMBERS, FAST)
    members = Members(job, plan_of(job), cluster, tmp_path)
    members.run(cluster.peers)
    assert members.saved("p0000")[-1] == STEPS
    turns.clear()
    members.with_job(make_job(*SMALL_BATCH, f"run.steps={STEPS + 30}")).run(cluster.peers[:1])
    assert [t for _, t, *_ in turns] == [*range(STEPS, STEPS + 30)]
    assert set(seen(turns).values()) == {1}
    assert STEPS * BATCH in seen(turns)
