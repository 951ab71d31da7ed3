"""Workers that are stopped at any moment of a long step or evaluation lose no finished step."""

import math
from collections import defaultdict
from random import Random
from unittest import mock

import pytest
import torch
from torch import nn

from shoal.core.state import checkpoint, merge
from shoal.data.text import Windows
from shoal.planners import planning
from shoal.runtime.loop import dropping
from shoal.runtime.step.pipeline import Pipeline
from shoal.runtime.worker import RunFolder, work
from shoal.simulation.virtual.simulation import Simulation
from soak import some
from worlds.clusters import flat

pytestmark = pytest.mark.system

STEPS = 3
RUN = (f"run.steps={STEPS}", "run.eval_every=1", "run.keep_best=true", "run.eval_batches=2", "batch={size=8, micro=2}")
PIPELINE = 'plan={name="even", execution="modules"}'
KINDS = {
    "alone": (1, False, ()),
    "replicas": (2, False, ()),
    "pipeline": (2, False, (PIPELINE,)),
    "host": (1, True, ()),
    "pool": (2, True, (PIPELINE,)),
}


class Normalised(nn.Module):
    """Its forward passes change running statistics."""

    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(256, 8)
        self.blocks = nn.ModuleList(nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(16)) for _ in range(2))
        self.head = nn.Linear(8, 256)

    def forward(self, ids):
        x = self.embedding(ids)
        for block in self.blocks:
            x = block(x)
        return self.head(x)


class Workers:
    def __init__(self, make_job, count, elastic, settings):
        self.job = make_job(*RUN, 'model={factory="runtime.worker.test_dropping:Normalised"}', *settings)
        self.cluster = flat(count, latency=1e-3, bandwidth=1e7, flops=1e6, memory_bandwidth=2e8)
        self.plan = planning.plan(self.job, self.cluster)
        self.elastic = elastic

    def run(self, root, stop_at=math.inf):
        """Returns the steps of the workers' events by kind, and those of their evaluations."""
        steps = defaultdict(list)

        async def program(world):
            event = world.event
            world.event = lambda kind, **fields: steps[kind].append(fields.get("step")) or event(kind, **fields)
            is_stopped = self.elastic or world.me == self.plan.peers[-1]
            await work(
                world,
                self.job,
                self.plan,
                folder=RunFolder(root).make(),
                resume=True,
                cluster=self.cluster,
                should_stop=lambda: is_stopped and world.now() >= stop_at,
                tell=lambda report: steps["eval"].append(report.fields["step"]) if report.kind == "eval" else None,
                drops_steps=True,
            )
            self.seconds = world.now()

        Simulation(self.cluster, open=self.elastic, seed=0, threads=1).run(program, peers=self.plan.peers)
        return steps


@pytest.fixture(autouse=True)
def shorter_times(monkeypatch):
    monkeypatch.setattr(dropping, "DROP_AFTER_S", 0.05)
    monkeypatch.setattr(dropping, "POLL_S", 0.01)


def moments(seconds):
    random = Random(0)
    return some(sorted(random.uniform(0.25, 0.8) * seconds for _ in range(60)), 3)


@pytest.mark.parametrize("kind", KINDS)
def test_the_resumed_run_equals_an_uninterrupted_one(make_job, tmp_path, kind):
    workers = Workers(make_job, *KINDS[kind])
    workers.run(tmp_path)
    expected = checkpoint.find(tmp_path / "checkpoints", STEPS)
    drops = []
    for moment in moments(workers.seconds):
        root = tmp_path / str(moment)
        steps = workers.run(root, moment)
        drops += steps["dropped"]
        assert max(checkpoint.committed(root / "checkpoints"), default=0) == len({*steps["step"]})
        workers.run(root)
        resumed = checkpoint.find(root / "checkpoints", STEPS)
        torch.testing.assert_close(merge.merged(resumed), merge.merged(expected), rtol=0, atol=0)
        assert resumed.meta["best"] == expected.meta["best"]
    assert drops


@pytest.mark.parametrize(
    ("kind", "is_held_out"), [*((kind, False) for kind in KINDS), ("alone", True), ("replicas", True)]
)
def test_a_dataset_that_fails_costs_no_finished_step(make_job, tmp_path, monkeypatch, kind, is_held_out):
    """Of several workers, only the last one fails: in the last step, or in the evaluation before it."""
    workers = Workers(make_job, *KINDS[kind])
    inputs = Pipeline.inputs
    done = defaultdict(int)

    def failing_inputs(pipeline, stage, samples, t, m, *, train=True):
        me = pipeline.world.me
        done[me] = t + is_held_out if train else done[me]
        with monkeypatch.context() as patch:
            if (me, done[me], train) == (workers.plan.peers[-1], STEPS - 1, not is_held_out):
                patch.setattr(Windows, "batch", mock.Mock(side_effect=OSError("the drive has gone")))
            return inputs(pipeline, stage, samples, t, m, train=train)

    monkeypatch.setattr(Pipeline, "inputs", failing_inputs)
    workers.job = workers.job.with_values({"run.keep_best": False})
    with pytest.raises(OSError, match="the drive has gone"):
        workers.run(tmp_path)
    assert checkpoint.committed(tmp_path / "checkpoints") == [STEPS - 1]


def test_a_dropped_evaluation_is_repeated_for_the_best_checkpoint(make_job, tmp_path):
    workers = Workers(make_job, 1, False, ["run.eval_batches=40", "batch.size=2"])
    assert workers.run(tmp_path, stop_at=2.0)["dropped"] == [1]
    assert "best" not in checkpoint.find(tmp_path / "checkpoints", 1).meta
    assert workers.run(tmp_path)["eval"] == [1, 2, 3]


@pytest.mark.parametrize("mixing", ['name="adaptive", late=true', 'name="decoupled-diloco", period=2, overlap=1'])
def test_members_keep_steps_whose_exchange_is_incomplete(make_job, tmp_path, mixing):
    settings = [f'mixing={{{mixing}, bucket="1 KiB"}}', "run.keep_best=false", "run.eval_every=0", "run.steps=5"]
    workers = Workers(make_job, 2, True, settings)
    workers.run(tmp_path)
    drops = []
    for moment in moments(workers.seconds):
        steps = workers.run(tmp_path / str(moment), moment)
        drops += steps["dropped"]
        assert max(checkpoint.committed(tmp_path / str(moment) / "checkpoints"), default=0) == len({*steps["step"]})
    assert drops
