"""float16 with dynamic loss scaling trains as one process with `torch.amp.GradScaler` does."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
import torch

from miniatures import miniature
from runtime.worker import test_pooled_faults as pool
from runtime.worker.networks import bigram
from shoal.core import loading
from shoal.core.state import checkpoint, loss_scale
from shoal.core.state.block import LOSS_SCALE
from shoal.data import step_samples
from shoal.errors import Diverged, UserError
from shoal.job import Job
from shoal.planners import planning
from shoal.runtime.worker import RunFolder
from shoal.simulation.jobs import rehearse
from shoal.simulation.jobs.simulate import Rehearsal
from shoal.simulation.virtual.faults import Arrive, Crash
from soak import some
from worlds.clusters import flat

pytestmark = pytest.mark.system

MakeJob = Callable[..., Job]
STEPS = 14
INITIAL = 2.0**21
GROWTH_STEPS = 3
FLOAT16 = (
    bigram(layers=2),
    "data.sequence=8",
    "batch={size=4, micro=2}",
    'optimizer={name="sgd", lr=0.3, weight_decay=0.0, clip=0.5}',
    'schedule={name="constant", warmup=0}',
    'run.precision="float16"',
    *(f"run.steps={STEPS}", "run.max_bad_steps=1", "run.eval_every=0", "run.eval_batches=1", "run.sample=0"),
)
PIPELINE = 'plan={name="even"}'


@pytest.fixture(autouse=True)
def _overflow_and_grow_early(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loss_scale, "INITIAL", INITIAL)
    monkeypatch.setattr(loss_scale, "GROWTH_STEPS", GROWTH_STEPS)


@dataclass(frozen=True)
class Course:
    """Each step's mean loss, and the (step, scale) of each overflow."""

    losses: list[float]
    overflows: list[tuple[int, float]]


def with_grad_scaler(job: Job, replicas: int = 1) -> Course:
    """Each replica divides its loss by its own share of the targets, as it would under DistributedDataParallel."""
    loaded = loading.load(job)
    course = Course([], [])
    trained = [p for p in loaded.model.parameters() if p.requires_grad]
    optimizer = torch.optim.SGD(trained, lr=job.optimizer.lr)
    scaler = torch.amp.GradScaler("cpu", init_scale=INITIAL, growth_interval=GROWTH_STEPS)
    targets = job.batch.size * loaded.corpus.tokens_per_sample
    for t in range(job.run.steps):
        samples = step_samples(job.run.seed, t, samples=len(loaded.corpus.train), size=job.batch.size)
        optimizer.zero_grad()
        total = 0.0
        scale = scaler.get_scale()
        for k in range(0, len(samples), job.batch.micro):
            with torch.autocast("cpu", torch.float16):
                loss, _ = loaded.loss(loaded.model, tuple(loaded.corpus.train.batch(samples[k : k + job.batch.micro])))
            scaler.scale(loss * replicas / targets).backward()
            total += float(loss.detach())
        scaler.unscale_(optimizer)
        torch._foreach_div_([p.grad for p in trained if p.grad is not None], replicas)
        torch.nn.utils.clip_grad_norm_(trained, job.optimizer.clip or float("inf"))
        scaler.step(optimizer)
        scaler.update()
        course.losses.append(total / targets)
        course.overflows.extend([(t, scale)] if scaler.get_scale() < scale else [])
    return course


def train(job: Job, workers: int, *, first: int | None = None, **more: Any) -> Rehearsal:
    cluster = flat(workers, latency=1e-3, bandwidth=1e7, flops=7e7, memory_bandwidth=2e8)
    plan = planning.plan(job, replace(cluster, devices=cluster.devices[:first]))
    return rehearse(job, cluster, plan, **more).or_raise()


def events(ran: Rehearsal, peer: str, kind: str) -> list[Any]:
    return [event.fields for event in ran.traces[peer].events if event.kind == kind]


def overflows(ran: Rehearsal, peer: str) -> list[tuple[int, float]]:
    return [(fields["step"], fields["scale"]) for fields in events(ran, peer, "overflow")]


def check(ran: Rehearsal, expected: Course) -> None:
    assert expected.overflows[0] == (0, INITIAL) and 2 < len(expected.overflows) < STEPS - 4
    assert len({scale for _, scale in expected.overflows}) < len(expected.overflows), "the scale must also have grown"
    for peer in ran.traces:
        assert overflows(ran, peer) == expected.overflows, peer
    steps = zip(*(events(ran, peer, "step") for peer in ran.traces), strict=True)
    losses = [sum(float.fromhex(s["loss"]) for s in step) / sum(s["weight"] for s in step) for step in steps]
    assert losses == pytest.approx(expected.losses, abs=1e-3)


def saved_scales(folder: Path, step: int) -> set[float]:
    stored = checkpoint.find(folder / "checkpoints", step)
    scalars = [pair for peer in stored.shards for pair in checkpoint.read_shard(stored, peer).scalars.items()]
    return {value for key, value in scalars if key.startswith(f"{LOSS_SCALE}/")}


@pytest.mark.parametrize(
    ("settings", "workers", "replicas"),
    [
        ((), 2, 2),
        (('mixing={name="zero"}',), 2, 2),
        ((PIPELINE,), 3, 1),
        (('plan={name="even", recompute=true}',), 2, 1),
    ],
)
def test_loss_scaling_equals_grad_scaler(
    make_job: MakeJob, settings: Sequence[str], workers: int, replicas: int
) -> None:
    """Without clipping, so that a gradient that stays scaled shows."""
    job = make_job(*FLOAT16, 'optimizer={name="sgd", lr=0.1, weight_decay=0.0}', *settings)
    check(train(job, workers), with_grad_scaler(job, replicas))


def test_lora_with_lean_kernels_resumes_in_stages_of_which_the_last_trains_nothing(
    make_job: MakeJob, tmp_path: Path
) -> None:
    model: Any = miniature("llama", vocab=256)
    model.save_pretrained(tmp_path / "model")
    adapt = 'adapt={name="lora", rank=4, targets=["layers.0.self_attn.q_proj", "layers.0.mlp.down_proj"]}'
    settings = (*FLOAT16, f'model={{pretrained="{tmp_path / "model"}", {adapt}}}', 'data.tokenizer="bytes"', PIPELINE)
    job = make_job(*settings)
    folder = RunFolder(tmp_path / "run").make()
    whole = train(job, 2)
    check(whole, with_grad_scaler(job))
    train(make_job(*settings, "run.steps=6"), 2, folder=folder)
    resumed = train(job, 2, folder=folder, resume=True)
    first, last = whole.traces
    assert overflows(resumed, last) == [each for each in overflows(whole, last) if each[0] >= 6] != []
    assert resumed.outcomes[first].digest == whole.outcomes[first].digest


@pytest.mark.parametrize("frozen", ["published", "nf4"])
def test_lean_kernels_keep_gradients_that_would_underflow_unscaled(
    make_job: MakeJob, tmp_path: Path, frozen: str
) -> None:
    model: Any = miniature("llama", vocab=256)
    model.save_pretrained(tmp_path)
    source = f'model={{pretrained="{tmp_path}", adapt={{name="lora", frozen="{frozen}"}}}}'

    def gradient(kernels: str, scale: float, *, half: bool) -> torch.Tensor:
        loaded = loading.load(make_job(*FLOAT16, source, f'model.kernels="{kernels}"', 'data.tokenizer="bytes"'))
        with torch.autocast("cpu", torch.float16, enabled=half):
            loss, _ = loaded.loss(loaded.model, tuple(loaded.corpus.train.batch(range(4))))
        (loss * 1e-7 * scale).backward()
        return torch.cat([p.grad.flatten() for p in loaded.model.parameters() if p.grad is not None]) / scale

    exact = gradient("plain", 1.0, half=False)
    scaled, unscaled = ((gradient("lean", s, half=True) - exact).norm() / exact.norm() for s in (INITIAL, 1.0))
    assert scaled < 0.01 and unscaled > 0.1


def test_the_scale_survives_another_partition(make_job: MakeJob, tmp_path: Path) -> None:
    folder = RunFolder(tmp_path).make()
    train(make_job(*FLOAT16, PIPELINE, "run.steps=6"), 3, folder=folder)
    (scale,) = saved_scales(tmp_path, 6)
    resumed = train(make_job(*FLOAT16), 1, folder=folder, resume=True)
    expected = [each for each in with_grad_scaler(make_job(*FLOAT16)).overflows if each[0] >= 6]
    assert scale < INITIAL and overflows(resumed, "p0000") == expected != []


@pytest.mark.parametrize("mixing", ["all-reduce", "direct-all-reduce", "adaptive"])
def test_a_joiner_gets_the_scale_and_an_overflow_excludes_no_member(make_job: MakeJob, mixing: str) -> None:
    job = make_job(*FLOAT16, f'mixing={{name="{mixing}"}}', "run.steps=40")
    ran = train(job, 3, first=2, open=True, faults=[Arrive("p0002", at=0.15)])
    joined = events(ran, "p0002", "step")[0]["step"]
    assert joined > 3 and overflows(ran, "p0002") == [o for o in overflows(ran, "p0000") if o[0] >= joined] != []
    assert len({outcome.digest for outcome in ran.outcomes.values()}) == 1
    assert not any(events(ran, peer, kind) for peer in ran.traces for kind in ("refused", "nonfinite"))


def test_a_pool_keeps_the_scale_when_a_stage_fails(make_job: MakeJob, tmp_path: Path) -> None:
    settings = ('run.precision="float16"', "run.steps=12", "run.max_bad_steps=1")
    job = make_job(*pool.RUN, *settings)
    calm = pool.train(job, tmp_path / "calm")
    ran = pool.train(job, tmp_path / "failure", Crash(pool.B, at=0.6 * calm.seconds))
    assert ran.fields(pool.A, "members") and ran.outcomes[pool.A].step == 12
    assert ran.outcomes[pool.A].eval_loss == pytest.approx(calm.outcomes[pool.A].eval_loss, abs=1e-3)
    assert saved_scales(tmp_path / "failure" / pool.A, 12) == saved_scales(tmp_path / "calm" / pool.A, 12) != {INITIAL}


OTHERS = [
    'mixing={name="diloco", period=3}',
    'mixing={name="all-reduce", codec="int8"}',
    'plan={name="even"}|compress={name="top-k", ratio=0.5}',
    'plan={name="even"}|compress={name="int8"}',
    'plan={name="even", schedule="zero-bubble"}',
    'mixing={name="gossip", topology="ring"}',
    'mixing={name="decoupled-diloco", period=3}',
    'mixing={name="power-sgd"}',
    'mixing={name="pipe-sgd"}',
    'mixing={name="gradient-flow"}',
    'mixing={name="parameter-server"}',
    'mixing={name="delayed-gradient-averaging"}',
    'mixing={name="sparse-loco", period=3}',
    'mixing={name="hierarchical", topology="complete"}',
    'mixing={name="one-bit-adam"}|optimizer={name="adamw", lr=3e-3}',
    'mixing={name="zero-one-adam"}|optimizer={name="adamw", lr=3e-3, eps=1e-4}',
    'memory={name="window"}',
]


@pytest.mark.parametrize("settings", some(OTHERS, 3))
def test_other_algorithms_recover_from_overflows_and_learn(make_job: MakeJob, settings: str) -> None:
    ran = train(make_job(*FLOAT16, "run.steps=24", *settings.split("|")), 2)
    assert 2 < len(overflows(ran, "p0001")) < 16
    assert (ran.outcomes["p0000"].eval_loss or 9.0) < 5.3  # from 5.55


def test_a_model_that_overflows_unscaled_diverges_with_the_fix(make_job: MakeJob) -> None:
    job = make_job(*FLOAT16, 'optimizer={name="sgd", lr=1e9}', "run.steps=40", "run.max_bad_steps=2")
    with pytest.raises(Diverged, match=r'2 steps in a row, even unscaled; .* run\.precision = "float32"'):
        train(job, 1)


def test_pools_of_stages_are_refused(make_job: MakeJob) -> None:
    with pytest.raises(UserError, match=r"run\.precision.*one loss scale"):
        train(make_job(*FLOAT16, 'plan={name="pools"}'), 4)
