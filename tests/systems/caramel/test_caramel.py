"""Caramel: the results of an all-reduce, with sums that are ordered by deadline and outlast their step."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
import torch
from torch import Tensor, nn

import miniature
from analysis.predict import made
from runtime.worker.exact import check_exact
from runtime.worker.networks import LIGHT, bigram
from runtime.worker.pipelines import BASE, Steps, virtual
from runtime.worker.programs import Train
from runtime.worker.test_both_worlds import SEED, in_processes, in_virtual_time
from shoal import cluster as clusters
from shoal.analysis.predict.choices import Choice, plan_of
from shoal.core.world import Payload, Peer, Tag, World
from shoal.job import load
from shoal.planners import planning
from shoal.planners.costs.collectives import MOST_PIECES, best_piece_count
from shoal.runtime.worker import Outcome
from shoal.simulation.jobs import rehearse
from shoal.simulation.jobs.evaluator import rehearsed
from shoal.simulation.virtual.faults import Crash
from shoal.systems.caramel.windows import BeforeFirstUse
from worlds.processes import Crowd

pytestmark = pytest.mark.system

CARAMEL, DIRECT = (f'mixing={{name={name}, bucket="2 KiB"}}' for name in ('"caramel", unit=512', '"direct-all-reduce"'))
UNCLIPPED = 'optimizer={name="adamw", lr=1e-2}'
SLOW = clusters.parse("""
defaults.within_island = { latency = "1 ms", bandwidth = "100 Mbps" }
device = [{ name = "w", count = 2, speed = "1 GFLOP/s", memory = "1 GiB" }]
""")


def test_sums_overlap_the_next_forward_pass_unless_the_step_may_be_clipped(tmp_path: Path) -> None:
    """A step computes for 1 s and sends for 0.8 s, of which an all-reduce can hide at most 0.67 s."""
    base = made.plan(SLOW, [125_000] * 20, flops=1e9, batch=2)

    def step_s(name: str, *overrides: str) -> float:
        choice = Choice(mixing=name)
        job = choice.job(made.job(tmp_path, *overrides))
        return rehearsed(job, SLOW, plan_of(job, SLOW, base, choice), (1, 2)).step_s

    assert 1.0 <= step_s("caramel") < 1.08
    assert step_s("caramel", "optimizer.clip=1.0") > 1.13


def test_a_bucket_that_is_needed_first_overtakes_those_that_were_ready_sooner(tmp_path: Path) -> None:
    choice = Choice(mixing="caramel")
    job = choice.job(made.job(tmp_path, "run.steps=1"))
    plan = plan_of(job, SLOW, made.plan(SLOW, [250_000] * 4, flops=1e6, batch=2), choice)
    spans = rehearse(job, SLOW, plan, timing=True).or_raise().traces[SLOW.peers[0]].spans
    ends = {span.args["part"][0]: span.stop for span in spans if span.lane == "send" and span.name == "reduce"}
    assert sorted(ends, key=ends.__getitem__) == ["block-3", "block-2", "block-1", "block-0"]


def test_the_depth_is_the_square_root_of_the_size_in_units() -> None:
    assert [best_piece_count(units * 1000, 1000) for units in (0, 1, 4, 9, 36, 10_000)] == [1, 1, 2, 3, 6, MOST_PIECES]


def test_a_parameter_is_awaited_once_and_before_any_use_outside_its_module() -> None:
    layer = nn.Linear(2, 2)
    awaited = list[str]()

    def update(name: str, parameter: Tensor) -> None:
        awaited.append(name)
        parameter.data.fill_(1.0)

    with BeforeFirstUse({id(p): lambda name=name, p=p: update(name, p) for name, p in layer.named_parameters()}):
        total = torch.cat(tensors=[layer.bias, layer.bias]).sum()
        assert awaited == ["bias"] and total == 4.0
        assert layer(torch.ones(2)).tolist() == [3.0, 3.0]
    assert awaited == ["bias", "weight"]


@pytest.mark.parametrize("clip", [0.05, 2.0, 1e3], ids=["always", "near the norm", "never"])
def test_caramel_trains_and_clips_like_one_process(job_file: Path, clip: float) -> None:
    check_exact(load(job_file, (*BASE, "batch.micro=3", CARAMEL, f"optimizer.clip={clip}")), clusters.local(3), steps=3)


def sometimes_infinite(model: nn.Module, batch: tuple[Tensor, ...]) -> tuple[Tensor, float]:
    return model(batch[0]).square().sum() * (math.inf if int(batch[0].sum()) % 7 == 0 else 1.0), 1.0


def test_a_gradient_that_is_not_finite_skips_the_step_for_all_buckets(job_file: Path) -> None:
    settings = (
        *BASE,
        bigram(),
        UNCLIPPED,
        f'model.loss="{__name__}:sometimes_infinite"',
        "run.steps=6",
        "run.sample=0",
    )
    job = load(job_file, (*settings, CARAMEL))
    steps = Steps(job_file, (*settings, CARAMEL), 2, steps=6)
    events = rehearse(job, steps.cluster(), steps.plan()).or_raise().traces["worker-0"].events
    assert 0 < sum(event.kind == "nonfinite" for event in events) < 6
    torch.testing.assert_close(virtual(steps), virtual(replace(steps, overrides=(*settings, DIRECT))), rtol=0, atol=0)


@dataclass(frozen=True, slots=True)
class Delayed(Train):
    """Sums take so long that forward passes, evaluations and checkpoints must wait for them."""

    async def __call__(self, world: World) -> Outcome:
        send = world.send

        async def slowly(to: Peer, tag: Tag, body: Payload, *, priority: int = 0) -> None:
            await world.sleep(0.003 if tag.kind == "reduce" else 0.0)
            await send(to, tag, body, priority=priority)

        world.send = slowly  # type: ignore[method-assign]
        return await Train.__call__(self, world)


def test_real_processes_and_their_checkpoints_equal_an_all_reduce(crowd: Crowd, job_file: Path, tmp_path: Path) -> None:
    settings = (
        *LIGHT,
        UNCLIPPED,
        f"run.seed={SEED}",
        "run.steps=5",
        "run.eval_every=2",
        "run.checkpoint_every=3",
        "run.keep=5",
    )
    settings += ("run.eval_batches=1", "run.sample=0")
    caramel = (*settings, 'mixing={name="caramel", bucket="16 KiB"}')
    expected = in_virtual_time(Train(job_file, (*settings, DIRECT), 2))["worker-0"]
    real = in_processes(crowd, Delayed(job_file, caramel, 2, folder=tmp_path))
    assert {each.digest for each in real.values()} == {expected.digest}
    assert real["worker-0"].eval_loss == expected.eval_loss
    next(tmp_path.glob("checkpoints/step-*5")).rename(tmp_path / "last")
    resumed = in_virtual_time(Train(job_file, caramel, 2, folder=tmp_path, resume=True))["worker-0"]
    assert resumed.digest == expected.digest and resumed.sent_bytes < real["worker-0"].sent_bytes / 2


@pytest.mark.parametrize("name", ["caramel", "poseidon"])
def test_survivors_of_a_failure_hold_the_same_model(job_file: Path, name: str) -> None:
    sizes = (bigram(width=32), "data.sequence=4", "run.steps=5", "run.sample=0")
    job = load(job_file, (*BASE, *sizes, UNCLIPPED, f'mixing={{name="{name}"}}'))
    cluster = clusters.local(3)
    plan = planning.plan(job, cluster)
    whole, broken = (
        rehearse(job, cluster, plan, open=True, faults=faults).or_raise().outcomes
        for faults in ([], [Crash("worker-1", step=2)])
    )
    assert broken["worker-0"].step == 5 and broken["worker-0"].digest == broken["worker-2"].digest
    assert broken["worker-0"].eval_loss == pytest.approx(whole["worker-0"].eval_loss, rel=1e-9)


@pytest.mark.parametrize(
    "settings",
    [('mixing={name="caramel", bucket="2 KiB"}',), ('mixing={name="poseidon"}', "model.adapt.name=none")],
    ids=["caramel with LoRA", "poseidon"],
)
def test_a_pretrained_model_in_real_processes(crowd: Crowd, tmp_path: Path, settings: tuple[str, ...]) -> None:
    settings = ("plan.name=data-parallel", "data.sequence=8", "run.steps=3", f"run.seed={SEED}", *settings)
    train = Delayed(miniature.write_job(tmp_path, layers=1), settings, 2)
    expected = in_virtual_time(Train(train.job, (*settings, DIRECT), 2))["worker-0"]
    assert in_processes(crowd, train)["worker-0"].eval_loss == pytest.approx(expected.eval_loss, rel=1e-6)
