"""The members' optimizers follow the group rule while they are a group, and the job's settings when alone."""

import pytest

from runtime.worker.hosted import Members
from runtime.worker.test_adaptive import FAST, RUN, homes, plan_of
from shoal.mixing.deltas.group_rule import MUON_DECAY_AMPLIFICATION, gain
from shoal.runtime.step.trainer import Trainer

pytestmark = pytest.mark.system

MEMBERS = 3
MUON = (
    *RUN,
    "model={args={vocab=256, layers=1, width=16, heads=2}}",
    "batch={size=6, micro=6}",
    "optimizer={name='muon', lr=0.01, weight_decay=0.1}",
    "schedule={name='constant', warmup=0}",
    "mixing={name='adaptive', period=2, momentum=0.5}",
)


def test_muons_settings_follow_the_group_through_resumes(make_job, monkeypatch, tmp_path):
    async def recording(trainer, t):
        tally = await step(trainer, t)
        if trainer.world.me == "p0000":
            matrices = next(block for block in trainer.blocks if block.spec.decay)
            vectors = next(block for block in trainer.blocks if not block.spec.decay)
            group = matrices.group()
            settings[t] = vectors.lr / matrices.lr, group["weight_decay"], group["momentum"], group["betas"][0]
        return tally

    settings = {}
    step = Trainer.step
    monkeypatch.setattr(Trainer, "step", recording)
    monkeypatch.setattr(
        "shoal.mixing.pricing.prices.steps_per_exact_step", lambda *_, **__: 1.0
    )  # so that all take part
    cluster = homes(MEMBERS, FAST)
    job = make_job(*MUON, "run.steps=6")
    members = Members(job, plan_of(job), cluster, tmp_path)
    members.run(cluster.peers)
    members.with_job(make_job(*MUON, "run.steps=12")).run(cluster.peers)
    members.with_job(make_job(*MUON, "run.steps=14")).run(cluster.peers[:1])
    in_group = 1 / gain(MEMBERS), 0.1 / MUON_DECAY_AMPLIFICATION / gain(MEMBERS), 0.8, 0.0
    assert settings[5] == pytest.approx(in_group)
    assert settings[11] == pytest.approx(in_group)
    assert settings[13] == pytest.approx((1.0, 0.1, 0.95, 0.9))


def test_the_rate_of_muons_members_decays_by_a_fifth_less(make_job, monkeypatch, tmp_path):
    def recording(trainer, t):
        prepare(trainer, t)
        rates[t] = next(block for block in trainer.blocks if block.spec.decay).lr

    rates = {}
    prepare = Trainer._prepare_step
    monkeypatch.setattr(Trainer, "_prepare_step", recording)
    monkeypatch.setattr("shoal.mixing.pricing.prices.steps_per_exact_step", lambda *_, **__: 1.0)
    cluster = homes(MEMBERS, FAST)
    job = make_job(*MUON, "run.steps=6", "schedule={name='linear', warmup=0, floor=0.0}")
    Members(job, plan_of(job), cluster, tmp_path).run(cluster.peers)
    assert rates[5] / rates[0] == pytest.approx(0.2)
