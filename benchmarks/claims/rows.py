"""What the claims about learning share: small models on equal workers in virtual time, a run per core at once.

A run is the worker's own code with true numbers; only times are simulated. The experiments of run.py tune their
learning rates with comparisons.py. The other scripts state theirs, which `tune` has found on another seed.
"""

from __future__ import annotations

import math
import os
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from functools import cache
from itertools import accumulate
from multiprocessing import get_context
from pathlib import Path
from typing import Any

from recipe_audit import audit
from safetensors.torch import load_file
from torch import Tensor

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.analysis.predict import settle
from shoal.errors import ShoalError
from shoal.export.export import export, newest
from shoal.job import Job, recipes
from shoal.planners import planning
from shoal.runtime.worker import Report, RunFolder
from shoal.simulation.jobs import judge, rehearse
from shoal.simulation.virtual.faults import Freeze
from shoal.utils.trace import Event

EXAMPLES = Path(__file__).parent.parent.parent / "examples"
JOB = EXAMPLES / "first-light" / "job.toml"
SEED, TUNING_SEED, TUNING_STEPS = 0, 1, 100
ADAMW = 'name="adamw", weight_decay=0.1, betas=[0.9, 0.95], clip=1.0'
MOMENTUM, SGD = 'name="sgd", momentum=0.9', 'name="sgd"'
WARM_STEPS = 3
WINDOW = 200
"""Steps of single workers whose training losses are averaged: 25 of all eight."""
GPT = (
    "model.args={layers=2, width=64, heads=4}",
    "data.sequence=32",
    "batch={size=32, micro=4}",
    "schedule.warmup=20",
    "run.eval_batches=64",
)
SETTINGS = (
    "run.eval_every=0",
    "run.log_every=1000",
    "run.checkpoint_every=0",
    "run.sample=0",
    "run.threads=1",
)
CLUSTER = """
[defaults.within_island]
latency = "{near[0]}"
bandwidth = "{near[1]}"
[defaults.between_islands]
latency = "{far[0]}"
bandwidth = "{far[1]}"
"""
ISLAND = """
[[island]]
name = "{island}"
[[device]]
name = "{name}"
island = "{island}"
count = {count}
speed = "{speed}"
memory = "{memory}"
memory_bandwidth = "10 GB/s"
"""
HOST_LINKS = """
defaults.within_host = {{ latency = "0.1 ms", bandwidth = "1 Gbps" }}
defaults.between_islands = {{ latency = "{latency}", bandwidth = "{uplink}" }}
"""
HOST = """
[[island]]
name = "site-{number}"
[[host]]
name = "host-{number}"
island = "site-{number}"
up = "{uplink}"
down = "{uplink}"
[[device]]
name = "d{number}"
host = "host-{number}"
count = {devices}
speed = "{speed}"
memory = "2 GiB"
memory_bandwidth = "10 GB/s"
"""
CORE = "50 GFLOP/s"
"""About the speed of an unpaced worker in the lab."""
FAR, LAN = ("20 ms", "100 Mbps"), ("1 ms", "1 Gbps")
"""Latency, one way, and bandwidth."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """A run: `mixing` and `optimizer` as a job says them, the learning rate, and further settings.

    Without a `job` it trains the small GPT.

    `near` and `far` are the links within and between islands, among which the workers are divided.
    `cluster`: the text of a cluster file, instead of those.
    `after`: the folder of a run that it goes on from. `timing`: nothing is computed, so there are no losses.
    `faults` are simulated.
    `accuracy`: computes it from the exported weights, instead of the run's last evaluation.
    `recipe`: the recipe that it stands for; see `with_recipe`.
    `trainer`: a cheaper equivalent of `run`, for comparisons of quality.
    """

    mixing: str
    rate: float = 6e-3
    optimizer: str = ADAMW
    steps: int = 200
    workers: int = 8
    islands: int = 1
    near: tuple[str, str] = FAR
    far: tuple[str, str] = FAR
    speed: str = "2 GFLOP/s"
    memory: str = "2 GiB"
    settings: tuple[str, ...] = ()
    job: Path = JOB
    cluster: str = ""
    after: Path | None = None
    timing: bool = False
    faults: tuple[Freeze, ...] = ()
    accuracy: Callable[[Mapping[str, Tensor]], float] | None = None
    recipe: str = ""
    trainer: Callable[..., Result] | None = None

    def having(self, *settings: str) -> Row:
        return replace(self, settings=(*self.settings, *settings))

    def with_recipe(self, name: str) -> Row:
        """As with ``--recipe``. It is refused if its settings differ in more than `recipe_audit` allows."""
        return replace(self, recipe=name).having(*recipes.load(name).overrides)

    def variant(self, *settings: str) -> Row:
        """A baseline or an ablation, which may differ from the recipe."""
        return replace(self, recipe="").having(*settings)


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """`step_s` and `step_bytes` are means over workers and steps; `losses` are (step, held-out loss).

    `passes` are (worker, when its step ended, its training loss in it), in the order of time. `accuracy` is that of the
    last evaluation, if the task has one.
    """

    step_s: float
    step_bytes: float
    losses: tuple[tuple[int, float], ...]
    passes: tuple[tuple[str, float, float], ...]
    accuracy: float
    steady_s: float
    """Seconds per step after the first `WARM_STEPS`."""
    samples_per_s: float
    """Targets per second in the last half of the run."""
    seconds: float = math.nan
    """Of a whole simulated run."""
    curve: tuple[tuple[float, float], ...] = ()
    """(simulated seconds, held-out loss), for the evaluated steps that were also logged."""
    compressed_losses: tuple[tuple[int, float], ...] = ()
    """`losses` through the codecs between stages, if there are any."""

    @property
    def loss(self) -> float:
        return self.losses[-1][1]

    def steps_to(self, target: float) -> float:
        """Steps until the held-out loss is `target`, by straight lines between evaluations; inf if it never is."""
        before = None
        for step, loss in self.losses:
            if loss <= target:
                return step if before is None else before[0] + (step - before[0]) * _share(before[1], loss, target)
            before = step, loss
        return math.inf

    def learned(self) -> list[tuple[float, float]]:
        """(seconds, training loss as a mean over the last `WINDOW` steps of any workers)."""
        sums = list(accumulate((loss for _, _, loss in self.passes), initial=0.0))
        return [(self.passes[k - 1][1], (sums[k] - sums[k - WINDOW]) / WINDOW) for k in range(WINDOW, len(sums))]

    def seconds_to(self, target: float) -> float:
        """Seconds until the training loss is `target`; inf if it never is."""
        return next((at for at, loss in self.learned() if loss <= target), math.inf)


def _share(before: float, after: float, target: float) -> float:
    return (before - target) / (before - after)


def digits(mixing: str, *, rate: float, optimizer: str = MOMENTUM) -> Row:
    """A residual CNN that learns handwritten digits by SGD, for papers that had ResNets and CIFAR-10."""
    settings = ("batch={size=64, micro=8}", "run.eval_every=10", "run.eval_batches=45")
    job = EXAMPLES / "digits" / "job.toml"
    return Row(mixing=mixing, optimizer=optimizer, rate=rate, steps=200, job=job, settings=settings)


def hosts(count: int, *, devices: int, uplink: str, latency: str = "1 ms", speed: str = CORE) -> str:
    """A cluster file of hosts whose devices share an uplink. Each host is an island."""
    parts = (HOST.format(number=number, devices=devices, uplink=uplink, speed=speed) for number in range(count))
    return HOST_LINKS.format(latency=latency, uplink=uplink) + "".join(parts)


def cluster_of(row: Row) -> str:
    """Its cluster file."""
    if row.cluster:
        return row.cluster
    counts = [len(range(k, row.workers, row.islands)) for k in range(row.islands)]
    islands = [
        ISLAND.format(name=name, island=name * (1 + (count == 1)), count=count, speed=row.speed, memory=row.memory)
        for name, count in zip("abcdefgh", counts, strict=False)  # a single device has its name alone
    ]
    return CLUSTER.format(near=row.near, far=row.far) + "".join(islands)


def settings_of(row: Row, seed: int) -> tuple[str, ...]:
    settings = (
        *SETTINGS,
        *(GPT if row.job == JOB else ()),
        f"run.steps={row.steps}",
        f"run.seed={seed}",
        *([f"mixing={{{row.mixing}}}"] if row.mixing else []),
        f"optimizer={{{row.optimizer}}}",
        *row.settings,
        f"optimizer.lr={row.rate}",
    )
    if row.recipe:
        audit(row.job, settings, row.recipe)
    return settings


def job_of(row: Row, *, seed: int = SEED) -> Job:
    return jobs.load(row.job, settings_of(row, seed))


def run(row: Row, *, seed: int = SEED, folder: Path | None = None) -> Result:
    """Train `row`. `folder` keeps what it ends with, for others to go on from."""
    job, said = job_of(row, seed=seed), list[Report]()
    with tempfile.TemporaryDirectory() as scratch:
        if row.after is not None or row.accuracy is not None:
            folder = Path(scratch) / "run"
        if row.after is not None:
            shutil.copytree(row.after, Path(scratch) / "run")
        file = Path(scratch) / "cluster.toml"
        file.write_text(cluster_of(row), encoding="utf-8")
        cluster = clusters.load(file)
        kept = None if folder is None else RunFolder(folder).make()
        job = settle(job, cluster)
        plan = planning.plan(job, cluster, judge=judge)
        done = rehearse(
            job,
            cluster,
            plan,
            timing=row.timing,
            folder=kept,
            resume=bool(row.after),
            tell=said.append,
            faults=row.faults,
        ).or_raise()
        scored = {}
        if row.accuracy is not None:
            exported = export(job, newest(Path(scratch) / "run" / "checkpoints", None), Path(scratch) / "model")
            scored["accuracy"] = row.accuracy(load_file(exported.path))
    events = [event for trace in done.traces.values() for event in trace.events]
    evaluations = [{**report.fields, **scored} for report in said if report.kind == "eval"]
    sent_bytes = sum(outcome.sent_bytes for outcome in done.outcomes.values())
    logged = {report.fields["step"]: report.fields["seconds"] for report in said if report.kind == "step"}
    curve = tuple((logged[each["step"]], each["loss"]) for each in evaluations if each["step"] in logged)
    return replace(result_of(events, evaluations, sent_bytes), seconds=done.seconds, curve=curve)


def result_of(events: Sequence[Event], evaluations: Sequence[Mapping[str, Any]], sent_bytes: float) -> Result:
    """From the events of all workers, and the fields of the run's evaluations."""
    steps = sorted((event for event in events if event.kind == "step"), key=lambda event: event.at)
    first = min(event.fields["step"] for event in steps)
    count = max(event.fields["step"] for event in steps) + 1 - first
    end = steps[-1].at
    warm_steps = min(WARM_STEPS, count - 1)
    warm = max((event.at for event in steps if event.fields["step"] < first + warm_steps), default=0.0)
    half = max((event.at for event in steps if event.fields["step"] < first + count // 2), default=0.0)
    passes = ((event.peer, event.at, _mean(event.fields)) for event in steps)
    late_targets = sum(event.fields["weight"] for event in steps if event.fields["step"] >= first + count // 2)
    return Result(
        step_s=end / count,
        step_bytes=sent_bytes / len({event.peer for event in events}) / count,
        losses=tuple((fields["step"], fields["loss"]) for fields in evaluations),
        compressed_losses=tuple((each["step"], each.get("compressed_loss", each["loss"])) for each in evaluations),
        passes=tuple(each for each in passes if not math.isnan(each[2])),
        accuracy=evaluations[-1].get("accuracy", math.nan) if evaluations else math.nan,
        steady_s=(end - warm) / (count - warm_steps),
        samples_per_s=late_targets / (end - half) if end > half else math.nan,
    )


def _mean(fields: Mapping[str, object]) -> float:
    """Of a worker's samples in a step; NaN where it had none."""
    weight = float(str(fields["weight"]))
    return float.fromhex(str(fields["loss"])) / weight if weight else math.nan


@cache
def _pool() -> ProcessPoolExecutor:
    context = get_context("forkserver")
    context.set_forkserver_preload(["torch._dynamo", "rows"])
    return ProcessPoolExecutor(len(os.sched_getaffinity(0)), context)


def at_once[S, T](function: Callable[[S], T], items: Iterable[S]) -> Iterator[T]:
    """`function` of all items in their order, as many at a time as there are cores."""
    return _pool().map(function, items)


def run_all[S](rows: Mapping[S, Row]) -> dict[S, Result]:
    """All rows, by their names."""
    return dict(zip(rows, at_once(run, rows.values()), strict=True))


def rates(row: Row) -> Sequence[float]:
    """What is tried for a row."""
    return (0.03, 0.1, 0.3, 1.0) if '"sgd"' in row.optimizer else (3e-3, 6e-3, 12e-3)


def tune(rows: Mapping[str, Row]) -> None:
    """Print the held-out loss of every row at every rate."""
    tried = {
        (name, rate): replace(row, rate=rate, steps=TUNING_STEPS) for name, row in rows.items() for rate in rates(row)
    }
    for (name, rate), loss in zip(tried, at_once(_loss, tried.values()), strict=True):
        print(f"{name:44}{rate:8g}{loss:9.4f}", flush=True)


def _loss(row: Row) -> float:
    """On the seed of tuning; inf where it diverges."""
    try:
        return run(row, seed=TUNING_SEED).loss
    except ShoalError:
        return math.inf
