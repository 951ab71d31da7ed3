"""The time of a pretraining step: predicted for named cards, and measured on any other device.

    python -m shoal.analysis.predict.pretraining DEVICE < JOB

measures a job in a process of its own, so that the launcher never opens a GPU.
"""

from __future__ import annotations

import json
import subprocess
import sys
import warnings
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from statistics import fmean

import torch

from shoal.analysis.predict.worth import Worth, predict_worth
from shoal.cluster.cards import Card, find_card
from shoal.cluster.local import LOOPBACK
from shoal.core import loading
from shoal.core.state import make_blocks
from shoal.core.state.layout import plan_blocks
from shoal.core.world import Owners, Work, World
from shoal.data.tokens import dtype_for
from shoal.errors import Notice, UserError
from shoal.job import Job
from shoal.job.job import dump, from_source
from shoal.runtime.preparation.choices.draft import Draft
from shoal.runtime.preparation.pretraining import scaling
from shoal.runtime.preparation.pretraining.dial import Dial, StepTime
from shoal.runtime.preparation.pretraining.scaling import Recipe
from shoal.runtime.preparation.pretraining.settings import recipe_for, stand_in
from shoal.runtime.preparation.slots import Slot, cluster_for, on_this_machine, threads_each
from shoal.runtime.step.setup import make_optimizer
from shoal.runtime.worlds.process import run_process
from shoal.utils import gpu
from shoal.utils.files import Source
from shoal.utils.text import count

LARGEST_ON_CPU = 12e6
LARGEST_ON_GPU = 124e6
"""The parameters of a model that is timed. A larger one is taken to attain the same FLOP/s."""
PASS_TOKENS = 2048
"""The most tokens of a timed pass, unless one window has more."""
MEASURING_S = 4.0
"""Processors change their speed from second to second, and the slow moments count in a run."""
FEWEST_STEPS = 3
DEADLINE_S = 300.0
BUCKET_BYTES = 25 * 2**20
CLUB_SHARE = 0.9
"""The share of their time that members who come and go spend in steps. The rest goes to joining, catching up, meetings
and checkpoints (``benchmarks/week.py``). A timed run can add any number of steps, but drop only a quarter."""


def pretraining_worth(dial: Dial, overrides: Sequence[str], cards: Sequence[Card], uplink_bytes_per_s: float) -> Worth:
    """The worth of the friends with the later `cards` in a run of ``shoal pretrain`` whose size `dial` gives.

    Raises:
        UserError: an override cannot be used.
    """
    assert dial.parameters is not None
    given = Draft(Source.parse('name = "pretrain"', file="", overrides=overrides))
    recipe = recipe_for(given, scaling.shape_for(dial.parameters), dial.tokens)
    worth = predict_worth(stand_in(given, recipe), cards, uplink_bytes_per_s, may_quantise=False, looks_ahead=True)
    shape = recipe.shape
    weights = f"all {count(shape.parameters)} are trained, in {shape.layers} layers of width {shape.width:,}"
    return replace(worth, weights=weights, corpus_bytes=recipe.tokens * dtype_for(shape.vocab).itemsize)


def step_time_here(threads: int | None, workers: int | None) -> StepTime:
    """For this machine, with so many `threads` for each of its `workers`."""
    slot = Slot.here()
    gpus = slot.gpus[:workers]
    cards = [card for each in gpus if (card := find_card(each.model)) is not None]
    if gpus and len(cards) == len(gpus):
        cards.sort(key=lambda card: card.flops, reverse=True)  # the first one counts as the host
        return Predicted(cards, LOOPBACK.bandwidth_bytes_per_s or 0.0, is_club=False)
    if gpus:
        speeds = [device.flops for device in cluster_for(on_this_machine(len(gpus))).devices]
        return Measured(gpus[0].kind, threads or 1, sum(speeds) / speeds[0])
    cores = threads_each([slot])
    return Measured("cpu", min(cores, threads * (workers or 1)) if threads else cores)


@dataclass(frozen=True, slots=True)
class Predicted:
    """The `StepTime` of a group of `cards`, at the loss of one machine. In a club, each is another member's."""

    cards: Sequence[Card]
    uplink_bytes_per_s: float
    is_club: bool = True

    def __call__(self, given: Draft, recipe: Recipe) -> float:
        job = stand_in(given, recipe)
        step_s = predict_worth(job, self.cards, self.uplink_bytes_per_s, may_quantise=False).together_s
        if step_s is None:  # planning refuses it, with the remedies
            return recipe.flops_per_step / sum(card.flops for card in self.cards)
        return step_s / CLUB_SHARE if self.is_club and len(self.cards) > 1 else step_s


@dataclass(frozen=True, slots=True)
class Measured:
    """The `StepTime` of `devices` of one `kind`, which are counted in units of the first one's speed."""

    kind: str
    threads: int
    devices: float = 1
    _known: dict[Recipe, tuple[float, float]] = field(default_factory=dict[Recipe, tuple[float, float]])

    def __call__(self, given: Draft, recipe: Recipe) -> float:
        largest = LARGEST_ON_CPU if self.kind == "cpu" else LARGEST_ON_GPU
        shape = recipe.shape if recipe.shape.parameters <= largest else scaling.shape_for(largest)
        window = recipe.window if shape is recipe.shape else min(recipe.window, scaling.window_for(shape))
        timed = Recipe(shape=shape, window=window, batch=max(1, min(recipe.batch, PASS_TOKENS // window)), steps=1)
        if timed not in self._known:
            self._known[timed] = self._measure(_timed_job(given, timed, self.threads))
        pass_s, update_s = self._known[timed]
        passes = recipe.flops_per_step / timed.flops_per_step
        return pass_s * passes / self.devices + update_s * recipe.shape.parameters / shape.parameters

    def _measure(self, job: Job) -> tuple[float, float]:
        return measure(job, torch.device("cpu")) if self.kind == "cpu" else measure_apart(job, self.kind)


def _timed_job(given: Draft, timed: Recipe, threads: int) -> Job:
    """The job of `timed`, with the user's precision."""
    precision = given.source.value(("run", "precision")) or "auto"
    settings = Source(raw={"run": {"precision": precision, "threads": threads}})
    return stand_in(Draft(settings), timed)


def measure(job: Job, device: torch.device) -> tuple[float, float]:
    """The seconds of the passes over one batch of `job`, and those of an update."""

    async def program(world: World) -> tuple[float, float]:
        return await world.run(partial(_time_steps, world, job), Work("time a step"))

    threads_before = torch.get_num_threads()
    try:
        return run_process(program, me="probe", peers=["probe"], device=device, seed=0, threads=job.run.threads or 1)
    finally:
        torch.set_num_threads(threads_before)


def measure_apart(job: Job, kind: str) -> tuple[float, float]:
    """As `measure`, in a process of its own.

    Raises:
        UserError: that process has failed.
    """
    command = [sys.executable, "-m", __name__, kind]
    hint = "see `shoal doctor`, or write --device cpu"
    try:
        child = subprocess.run(
            command, input=dump(job), capture_output=True, encoding="utf-8", timeout=DEADLINE_S, check=False
        )
    except subprocess.TimeoutExpired:
        raise UserError(f"a trial step on {kind} took over {DEADLINE_S:g} s", key="--device", hint=hint) from None
    if child.returncode:
        reason = child.stderr.strip().rpartition("\n")[2] or f"exit status {child.returncode}"
        raise UserError(f"a trial step on {kind} has failed: {reason}", key="--device", hint=hint)
    pass_s, update_s = json.loads(child.stdout.splitlines()[-1])
    return pass_s, update_s


def _time_steps(world: World, job: Job) -> tuple[float, float]:
    device = world.device
    with warnings.catch_warnings(action="ignore", category=Notice):
        loaded = loading.load(job, device=device)
    specs = plan_blocks(loaded.model, [], bucket_bytes=BUCKET_BYTES, decay_of=lambda name, p: p.ndim > 1)
    blocks = make_blocks(loaded.model, specs, Owners(0, (world.me,)), partial(make_optimizer, job))
    batch = tuple(tensor.to(device) for tensor in loaded.corpus.train.batch(range(job.batch.size)))
    precision = gpu.precision_on(device, job.run.precision)
    if job.run.precision == "auto" and gpu.prefers_float16(device):
        precision = "float16"
    passes = list[float]()
    updates = list[float]()
    while len(passes) <= FEWEST_STEPS or sum(passes[1:]) + sum(updates[1:]) < MEASURING_S:
        began = world.now()
        with gpu.autocast(device, precision):
            total, targets = loaded.loss(loaded.model, batch)
        (total / targets).backward()
        gpu.synchronize(device)
        passed = world.now()
        for block in blocks:
            block.seal(1.0)
            block.step()
        gpu.synchronize(device)
        passes.append(passed - began)
        updates.append(world.now() - passed)
    return fmean(passes[1:]), fmean(updates[1:])


if __name__ == "__main__":
    _job = from_source(Source.parse(sys.stdin.read(), file=""))
    sys.stdout.write(json.dumps(measure(_job, torch.device(sys.argv[1]))) + "\n")
