"""What went wrong elsewhere and cannot here, through the whole worker.

The nineteen defects of one published implementation, by number, and the test that shows each cannot happen here:
1 test_layout; 2, 3, 7, 14 mixing/test_gossip; 4, 5, 14 state/test_watch; 6, 11, 13 state/test_block;
7, 17 state/test_gate; 8, 12, 15, 16 below; 9, 10 test_virtual; 18 concerns a launcher's choice of an engine, which here
follows the device; 19 state/test_snapshot and test_resume. The drop-in's own: tests/wrapper.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from shoal import cluster as clusters
from shoal.core import loading
from shoal.core.world import World
from shoal.errors import UserError
from shoal.job import Job, load
from shoal.planners import planning
from shoal.runtime.step.handshake import Hello, judge
from shoal.runtime.worker import Outcome, Report, work
from shoal.simulation.virtual.simulation import Simulation

pytestmark = pytest.mark.system

MODULE = '''
import torch
from torch import nn
from shoal.data import Corpus


class Rows:
    def __init__(self, n, seed):
        self.x = torch.randn(n, 6, generator=torch.Generator().manual_seed(seed))

    def __len__(self):
        return len(self.x)

    def batch(self, samples):
        x = self.x[list(samples)]
        return x, x.sum(1, keepdim=True).sin()


class Data(Corpus):
    tokens_per_sample, vocab = 1, None

    def __init__(self):
        self.train, self.held_out = Rows(64, 1), Rows(16, 2)

    def digest(self):
        return "rows"


class Odd(nn.Module):
    """BatchNorm, a frozen layer, a head that is never used, and one that only some batches use."""

    def __init__(self, norm=True, sometimes=False):
        super().__init__()
        self.lift = nn.Linear(6, 8)
        self.norm = nn.BatchNorm1d(8) if norm else nn.Identity()
        self.frozen = nn.Linear(8, 8).requires_grad_(False)
        self.head, self.never, self.other = nn.Linear(8, 1), nn.Linear(8, 1), nn.Linear(8, 1)
        self.sometimes = sometimes

    def forward(self, x):
        h = self.norm(self.lift(x)).relu()
        h = h + self.frozen(h)
        return self.other(h) if self.sometimes and float(x[0, 0]) > 0 else self.head(h)


def loss(model, batch):
    x, y = batch
    return (model(x) - y).square().sum(), len(x)
'''
JOB = """
[model]
factory = "odd_model:Odd"
loss = "odd_model:loss"
[data]
source = "odd_model:Data"
[batch]
size = 12
micro = 2
[optimizer]
name = "adamw"
lr = 1e-2
weight_decay = 0.1
clip = 1.0
[run]
steps = 6
precision = "float64"
"""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "odd_model.py").write_text(MODULE)
    (tmp_path / "job.toml").write_text(JOB)
    return tmp_path


def train(job: Job, n: int, reports: list[Report] | None = None) -> tuple[dict[str, nn.Module], dict[str, Outcome]]:
    """Each virtual worker's model, and how each ended."""
    cluster = clusters.local(n, islands=min(n, 2))
    plan = planning.plan(job, cluster)
    tell = (lambda report: None) if reports is None else reports.append
    models: dict[str, nn.Module] = {}
    real = loading.skeleton

    async def program(world: World) -> Outcome:
        def load(job: Job, **options: Any) -> loading.LoadedJob:
            loaded = real(job, **options)
            models[world.me] = loaded.model
            return loaded

        patch.setattr(loading, "skeleton", load)
        return await work(world, job, plan, tell=tell)

    with pytest.MonkeyPatch.context() as patch:
        outcomes = Simulation(cluster, seed=job.run.seed).run(program)
    return models, outcomes


def state(model: nn.Module) -> Mapping[str, torch.Tensor]:
    return {name: t.detach().clone() for name, t in model.state_dict().items()}


def test_frozen_and_unused_parameters_are_unchanged(folder: Path) -> None:
    """No weight decay by accident, and no traffic for what is frozen."""
    job = load(folder / "job.toml")
    before = state(loading.load(job).model)
    models, _ = train(job, 3)
    for model in models.values():
        after = state(model)
        for name in before:
            moved = not torch.equal(before[name], after[name])
            assert moved == (name.split(".")[0] in {"lift", "norm", "head"}), name


def test_heads_that_only_some_workers_use_are_trained_alike(folder: Path) -> None:
    """Which head a batch uses depends on its data; all replicas stay equal, and both heads move."""
    job = load(folder / "job.toml", ["model.args={norm=false, sometimes=true}", "batch.micro=1"])
    before = state(loading.load(job).model)
    models, _ = train(job, 3)
    first, *others = [state(model) for model in models.values()]
    for name in ("head.weight", "other.weight"):
        assert not torch.equal(before[name], first[name])
    for other in others:
        assert all(torch.equal(first[name], other[name]) for name in first)


def test_one_worker_equals_the_plain_optimizer(folder: Path) -> None:
    """Nobody to wait for, nothing divided by zero, under every mixing."""
    digests = set()
    for mixing in ('{name="all-reduce"}', '{name="none"}', '{name="gossip", topology="alternating-exponential-ring"}'):
        job = load(folder / "job.toml", [f"mixing={mixing}"])
        digests |= {outcome.digest for outcome in train(job, 1)[1].values()}
    assert len(digests) == 1


def test_evaluation_works_before_the_first_report_and_averages_buffers(folder: Path) -> None:
    """Running statistics are averaged in a copy; each worker keeps its own."""
    job = load(folder / "job.toml", ["run.steps=1", "run.eval_every=1", 'mixing={name="gossip", topology="ring"}'])
    reports: list[Report] = []
    models, _ = train(job, 2, reports)
    means = [model.state_dict()["norm.running_mean"] for model in models.values()]
    assert not torch.equal(*means)
    (report,) = [r for r in reports if r.kind == "eval"]
    first, second = models.values()
    with torch.no_grad():
        for (_, a), (_, b) in zip(first.state_dict().items(), second.state_dict().items(), strict=True):
            a.copy_((a + b) / 2 if a.is_floating_point() else torch.maximum(a, b))
        loaded = loading.load(job)
        total, weight = loaded.loss(first.eval(), tuple(t.double() for t in loaded.corpus.held_out.batch(range(16))))
    assert report.fields["loss"] == pytest.approx(float(total) / weight, rel=1e-12)


def hello(*model: tuple[str, str], plan: str = "p", corpus: str = "c", engine: str = "e") -> Hello:
    return Hello(plan=plan, corpus=corpus, engine=engine, checkpoints=(), model=model)


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        (hello(("a.weight", "(2,) x")), "hold 2 and 1 tensors"),
        (hello(("b.weight", "(3,) y"), ("a.weight", "(2,) x")), "'a.weight' here, 'b.weight' there"),
        (hello(("a.weight", "(2,) other"), ("b.weight", "(3,) y")), "differ in 'a.weight': (2,) x here, (2,) other"),
        (hello(("a.weight", "(2,) x"), ("b.weight", "(3,) y"), plan="q"), "were handed different plans"),
        (hello(("a.weight", "(2,) x"), ("b.weight", "(3,) y"), corpus="d"), "read different data"),
        (hello(("a.weight", "(2,) x"), ("b.weight", "(3,) y"), engine="f"), "run e and f"),
    ],
)
def test_peers_that_differ_are_named_before_the_first_step(other: Hello, expected: str) -> None:
    """A shorter list, another order, other values, plan, data or version."""
    reference = hello(("a.weight", "(2,) x"), ("b.weight", "(3,) y"))
    verdict = judge({"w0": reference, "w1": reference, "w2": other})
    assert expected in verdict["problem"] and "'w2'" in verdict["problem"] and "'w1'" not in verdict["problem"]
    assert verdict["mend"]


def test_a_differing_frozen_weight_or_buffer_is_detected(folder: Path) -> None:
    """What is never averaged must be equal from the start, or the run is refused."""
    job = load(folder / "job.toml")
    cluster = clusters.local(2)
    plan = planning.plan(job, cluster)
    real = loading.skeleton

    async def program(world: World) -> Outcome:
        def load(job: Job, **options: Any) -> loading.LoadedJob:
            loaded = real(job, **options)
            if world.me == "worker-1":
                loaded.model.get_parameter("frozen.bias").data[0] += 1.0
            return loaded

        patch.setattr(loading, "skeleton", load)
        return await work(world, job, plan)

    with pytest.MonkeyPatch.context() as patch, pytest.raises(UserError, match=r"'worker-1' differ in 'frozen.bias'"):
        Simulation(cluster).run(program)
