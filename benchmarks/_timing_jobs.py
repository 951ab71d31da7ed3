"""Jobs and clusters for the benchmarks that simulate data-parallel training in timing mode."""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.analysis.predict import settle, step_time
from shoal.cluster import Cluster
from shoal.core.plan import Plan
from shoal.job import Job
from shoal.planners import planning

_FOLDER = tempfile.TemporaryDirectory()


def gpt(*, layers: int, width: int, sequence: int, batch: int, vocab: int = 256, more: Sequence[str] = ()) -> Job:
    """A job that trains a GPT on a made-up text, with the overrides `more`."""
    folder = Path(_FOLDER.name)
    if not (folder / "job.toml").exists():
        (folder / "text.txt").write_text("a shoal of fish turns as one.\n" * 2000, encoding="utf-8")
        (folder / "job.toml").write_text('data = { source = "files", files = ["text.txt"] }\n', encoding="utf-8")
    model = f"model.args={{layers={layers}, width={width}, heads=4, vocab={vocab}}}"
    return jobs.load(folder / "job.toml", [model, f"data.sequence={sequence}", f"batch.size={batch}", *more])


def machines(count: int, bandwidth: str, latency: str, speed: str = "50 GFLOP/s") -> Cluster:
    """`count` equal machines, each with its own link."""
    return clusters.parse(f"""
    defaults.within_island = {{ latency = "{latency}", bandwidth = "{bandwidth}" }}
    device = [{{ name = "w", count = {count}, speed = "{speed}", memory = "16 GiB", memory_bandwidth = "20 GB/s" }}]
    """)


def simulated(job: Job, cluster: Cluster) -> tuple[Job, Plan]:
    """`job` with its automatic settings resolved, and its plan with a simulated prediction."""
    job = settle(job, cluster)
    plan = planning.plan(job, cluster)
    return job, replace(plan, prediction=step_time(job, cluster, plan, "rehearsal"))


def step_s(plan: Plan) -> float:
    assert plan.prediction is not None
    return plan.prediction.step_s
