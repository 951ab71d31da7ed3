"""The job and the cluster of a schedule, and what one member makes of that job alone."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
from safetensors.torch import load_file
from torch import Tensor, nn

from elastic import crowds
from elastic.schedules import ADAPTIVE, BATCH, DETECTION_S, MIXINGS, STEP_S, TIMING, Schedule
from shoal.cluster import Cluster
from shoal.core.plan import Plan
from shoal.data import Corpus
from shoal.data.shards import Index
from shoal.export.export import FILE, export, newest
from shoal.job import Job, load
from shoal.planners import planning
from shoal.runtime.worker import RunFolder, work
from shoal.simulation.virtual.simulation import Simulation
from worlds.clusters import flat

JOB_FILE = Path(__file__).with_name("job.toml")
FEATURES = 8
CLASSES = 3
HELD_OUT = 12
LATENCY_S = 0.03
FAST_BYTES_PER_S = 1e5
FLOAT16_MAX = 65504.0
MARKS = "marks.weight"
SAMPLE_FLOPS = 1e13
"""What a replica is charged for a sample, as with a published model. Members size their measurements by it."""
SLOW_PATH = 1 / 20
SLOWEST_PATH_BYTES_PER_S = 1000.0
"""The share of an uplink that a slow path carries, and its least bandwidth. Reports and the bursts that measure a link
do not shrink with the model, and would take minutes."""

Weights = Mapping[str, Tensor]


class Marked(nn.Module):
    """A perceptron with a parameter for each sample, which stays zero unless that sample's gradient has reached it.
    If it `overflows`, its outputs have the range of float16."""

    def __init__(self, samples: int, width: int, layers: int, overflows: bool = False) -> None:
        super().__init__()
        self._overflows = overflows
        self.marks = nn.Embedding(samples, 1)
        nn.init.zeros_(self.marks.weight)
        self.stem = nn.Linear(FEATURES, width, bias=False)
        self.hidden = nn.Sequential(*(nn.Linear(width, width, bias=False) for _ in range(layers)))
        self.head = nn.Linear(width, CLASSES, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        features = x[:, 1:] + self.marks(x[:, 0].long())
        logits = self.head(self.hidden(self.stem(features).tanh()))
        return logits / (logits.abs() < FLOAT16_MAX) if self._overflows else logits


class Points:
    """Noisy points around one centre per class. A sample begins with its number, and they are taken in that order."""

    in_order = True

    def __init__(self, count: int, seed: int) -> None:
        self._labels = torch.arange(count) % CLASSES
        noise = torch.randn(count, FEATURES, generator=torch.Generator().manual_seed(seed))
        points = 2 * torch.eye(CLASSES, FEATURES)[self._labels] + 0.3 * noise
        self._inputs = torch.cat([torch.arange(count)[:, None], points], dim=1)
        self.drawn = set[int]()

    def __len__(self) -> int:
        return len(self._labels)

    def batch(self, samples: Sequence[int]) -> tuple[Tensor, Tensor]:
        self.drawn.update(samples)
        return self._inputs[list(samples)], self._labels[list(samples)]


TRAINING_SET = Points(5000, seed=0)
"""Shared by all members, so that it knows which samples any of them has drawn."""


class Clouds(Corpus):
    def __init__(self) -> None:
        self.train = TRAINING_SET
        self.held_out = Points(HELD_OUT, seed=1)
        self.tokens_per_sample = 1
        self.vocab = None

    def digest(self) -> str:
        return "clouds"


@dataclass(frozen=True, slots=True, kw_only=True)
class Alone:
    """A run of one member with fixed membership, on a device of speed 1.

    Args:
        flops, memory_bytes_per_s: of that device.
        parameters: the number of those that are trained.
        state_bytes: of its checkpoint, with the optimizer's moments.
    """

    flops: float
    memory_bytes_per_s: float
    parameters: int
    state_bytes: int
    seconds: float
    loss: float
    weights: Weights


def _task(schedule: Schedule) -> tuple[str, ...]:
    """The overrides that decide what is learnt. The rate is so low that the loss falls until the end."""
    width, layers = (192, 1) if schedule.slow_bits else (16, 3) if schedule.layout == "pool" else (24, 1)
    batch = schedule.batch
    micro = batch // 3 if schedule.has_weak_host else batch // 2 if schedule.layout == "pool" else batch
    passes = 2 if schedule.has_shards else 1  # lost work is made up for with positions of the next pass
    passes += 0 if schedule.spike is None else schedule.spike.repeats  # a return passes over the samples so far
    overrides = [
        f"model.args={{samples={passes * schedule.steps * batch}, width={width}, layers={layers}}}",
        f"batch={{size={batch}, micro={micro}, adjustable={str(batch < BATCH).lower()}}}",
        f"optimizer.lr={2 / width / schedule.steps}",
        f"run.steps={schedule.steps}",
        f"run.eval_every={schedule.steps // 4}",
        f'run.peer_deadline="{DETECTION_S} s"',
        f'run.precision="{"float32" if schedule.slow_bits else "float64"}"',
    ]
    if schedule.spike is not None:
        overrides += ["run.max_bad_steps=4", f"model.args.overflows={str(not schedule.spike.is_finite).lower()}"]
    if schedule.adapter:
        overrides.append('model.adapt={name="lora", rank=2, targets=["stem", "0", "1", "2", "head"]}')
    return tuple(overrides)


def job_of(schedule: Schedule) -> Job:
    if schedule.layout == TIMING:
        return crowds.job_of(_crowd(schedule))
    if schedule.layout == "pool":
        method = (f'plan={{name="{schedule.method}", execution="graph"}}', 'memory.name="resident"')
    elif schedule.method == ADAPTIVE:
        method = (f'mixing={{name="{ADAPTIVE}", bucket="128 KiB"}}',)
        method += (f"mixing.period={schedule.period}",) if schedule.period else ()
        method += ("run.divergence_limit=0",) if schedule.defects else ()  # or a faulty member may end itself
    else:
        method = (MIXINGS[schedule.method], f"run.checkpoint_every={schedule.steps // 5}")
    return _job((*_task(schedule), *method))


@cache
def _job(overrides: tuple[str, ...]) -> Job:
    return load(JOB_FILE, overrides)


def _crowd(schedule: Schedule) -> crowds.Crowd:
    return crowds.Crowd(members=len(schedule.speeds), settings=(f"run.steps={schedule.steps}",))


def index_of(schedule: Schedule) -> Index:
    """The shards of one pass, which is the run."""
    if schedule.layout == TIMING:
        return Index.synthetic(blocks=100, shards=2, windows=schedule.steps * schedule.batch // 100, sequence=512)
    windows = 4 if schedule.disk_blocks else schedule.steps * schedule.batch // 8  # a disk holds many blocks
    return Index.synthetic(blocks=schedule.steps * schedule.batch // windows, shards=2, windows=windows, sequence=4)


def uplink_bytes_per_s(schedule: Schedule) -> float:
    if schedule.layout == TIMING:
        return crowds.UPLINK_BYTES_PER_S
    return schedule.slow_bits * alone(schedule).parameters / 8 / schedule.step_s or FAST_BYTES_PER_S


def slow_path_bytes_per_s(schedule: Schedule) -> float:
    """In a large group each path needs only its part of an uplink, and a slow one carries a quarter of that."""
    share = min(SLOW_PATH, 0.25 / (len(schedule.speeds) - 1))
    return max(SLOWEST_PATH_BYTES_PER_S, share * uplink_bytes_per_s(schedule))


def transfer_s(schedule: Schedule) -> float:
    """The time to send the training state once."""
    return alone(schedule).state_bytes / uplink_bytes_per_s(schedule)


def cluster_of(schedule: Schedule) -> Cluster:
    if schedule.layout == TIMING:
        cluster = crowds.cluster_of(_crowd(schedule), len(schedule.speeds))
        devices = (replace(each, flops=schedule.speeds[each.name] * each.flops) for each in cluster.devices)
        return replace(cluster, devices=tuple(devices))
    single = alone(schedule)
    return _cluster(schedule.speeds, single.flops, single.memory_bytes_per_s, uplink_bytes_per_s(schedule))


def _cluster(speeds: Mapping[str, float], flops: float, memory: float, uplink: float) -> Cluster:
    """Each member is a machine of its own, whose connections share its uplink."""
    cluster = flat(len(speeds), latency=LATENCY_S, bandwidth=uplink, up=uplink)
    devices = tuple(
        replace(device, name=member, flops=speed * flops, memory_bandwidth_bytes_per_s=speed * memory)
        for device, (member, speed) in zip(cluster.devices, speeds.items(), strict=True)
    )
    return replace(cluster, devices=devices)


def plan_of(schedule: Schedule) -> Plan:
    """The host's plan for itself, with which a run begins."""
    if schedule.layout == TIMING:
        return crowds.plan_of(job_of(schedule))
    cluster = cluster_of(schedule)
    plan = planning.plan(job_of(schedule), replace(cluster, devices=(cluster.device(schedule.host),)))
    return _charged(plan) if schedule.layout == "replicas" else plan


def _charged(plan: Plan) -> Plan:
    costs = replace(plan.costs, forward_flops=SAMPLE_FLOPS / 3, backward_flops=2 * SAMPLE_FLOPS / 3)
    return replace(plan, costs=costs, prediction=None)


def exported(job: Job, folder: Path) -> Weights:
    """The final model, from this run folder alone."""
    export(job, newest(folder / "checkpoints", job.run.steps), folder / "export")
    return {name: tensor.clone() for name, tensor in load_file(folder / "export" / FILE).items()}


def alone(schedule: Schedule) -> Alone:
    return _alone(_task(schedule), schedule.layout)


def untrained_loss(schedule: Schedule) -> float:
    return _alone((*_task(schedule), "optimizer.lr=1e-20", "run.steps=4"), schedule.layout).loss


@cache
def _alone(task: tuple[str, ...], layout: str) -> Alone:
    job = _job(task)
    plan = planning.plan(job, _cluster({"a": 1.0}, 1e6, 1e8, FAST_BYTES_PER_S))
    plan = _charged(plan) if layout == "replicas" else plan
    parameters = sum(piece.numel for spec in plan.blocks for piece in spec.slices)
    flops = round(job.batch.size * (plan.costs.forward_flops + plan.costs.backward_flops) / STEP_S[layout], -2)
    memory = 1000.0 * parameters if layout == "replicas" else 100 * flops  # an update takes under 1 % of a step
    simulation = Simulation(_cluster({"a": 1.0}, flops, memory, FAST_BYTES_PER_S), seed=job.run.seed)
    with TemporaryDirectory() as root:
        folder = RunFolder(Path(root)).make()
        outcome = simulation.run(lambda world: work(world, job, plan, folder=folder))["a"]
        return Alone(
            flops=flops,
            memory_bytes_per_s=memory,
            parameters=parameters,
            state_bytes=sum(file.stat().st_size for file in Path(outcome.checkpoint).iterdir()),
            seconds=outcome.seconds,
            loss=outcome.eval_loss,
            weights=exported(job, folder.root),
        )
