"""The example of a game trains in virtual time, is resumed to the bit, and its figures are what they say."""

from __future__ import annotations

import runpy
import sys
from pathlib import Path

import pytest
import torch

from shoal import cluster as clusters
from shoal.job import Job, load
from shoal.planners import planning
from shoal.runtime.worker import Outcome, RunFolder, work
from shoal.simulation.virtual.simulation import Simulation

pytestmark = pytest.mark.system

FOLDER = Path(__file__).parents[3] / "examples" / "gan"


def run(job: Job, folder: Path, *, resume: bool = False) -> dict[str, Outcome]:
    cluster = clusters.local(3)
    plan = planning.plan(job, cluster)
    files = RunFolder(folder).make()
    return Simulation(cluster, seed=job.run.seed, threads=1).run(
        lambda w: work(w, job, plan, folder=files, resume=resume)
    )


def small(*more: str) -> Job:
    return load(FOLDER / "job.toml", ["batch={size=12, micro=2}", "run.threads=1", "data.args={count=256}", *more])


def test_a_resumed_gan_is_bit_identical(tmp_path: Path) -> None:
    whole = run(small("run.steps=6"), tmp_path / "whole")
    run(small("run.steps=3"), tmp_path / "cut")
    again = run(small("run.steps=6"), tmp_path / "cut", resume=True)
    assert [o.digest for o in again.values()] == [o.digest for o in whole.values()]
    assert len({o.digest for o in whole.values()}) == 3  # replicas differ


def test_the_examples_metric_detects_mode_collapse(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(str(FOLDER))
    namespace = runpy.run_path(str(FOLDER / "look.py"))
    gan = sys.modules["gan"]

    class Perfect:
        def generator(self, noise: torch.Tensor) -> torch.Tensor:
            return gan.places()[torch.arange(len(noise)) % 8]

    class Stuck:
        def generator(self, noise: torch.Tensor) -> torch.Tensor:
            return gan.places()[torch.zeros(len(noise), dtype=torch.int64)] + 0.5 * (noise[:, :1] > 0)

    assert namespace["look"](Perfect()) == (8, 1.0)
    reached, near = namespace["look"](Stuck())
    assert reached == 1 and 0.4 < near < 0.6
