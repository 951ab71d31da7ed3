"""The time of a pretraining step: predicted for named cards, and measured on any other device.

    python -m shoal.analysis.predict.pretraining DEVICE < JOB

measures a job in a process of its own, so that the launcher never opens a GPU.
"""

from __future__ import annotations

import json
import math
import subprocess
import sys
import warnings
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from statistics import fmean

import torch

from shoal.analysis.predict.worth import Homes, Worth, asks_for_pool, group_worth
from shoal.cluster.cards import FREE_SHARE, MAIN_BYTES, Card, find_card
from shoal.cluster.local import LOOPBACK
from shoal.core import loading
from shoal.core.state import make_blocks
from shoal.core.state.layout import plan_blocks
from shoal.core.world import Owners, Work, World
from shoal.data.tokens import dtype_for
from shoal.devices import gpu
from shoal.errors import Notice, UserError
from shoal.job import Job
from shoal.job.job import dump, from_source
from shoal.preparation.choices.draft import Draft
from shoal.preparation.pretraining import phases, scaling
from shoal.preparation.pretraining.dial import LONGEST_S, Dial, Prediction, StepTime, refusal, run_seconds
from shoal.preparation.pretraining.scaling import Recipe, Shape
from shoal.preparation.pretraining.settings import recipe_for, stand_in
from shoal.preparation.slots import Slot, cluster_for, on_this_machine, threads_each
from shoal.runtime.step.setup import make_optimizer
from shoal.utils.files import Source
from shoal.utils.text import count, size
from shoal.worlds.process import run_process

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
LEAST_CARD_BYTES = 10.0
LEAST_MAIN_BYTES = 16.0
"""Every plan of a member with the default optimizer and algorithm needs one of these, for each parameter."""
CARD_NEEDS = 6.4, 3.4e9
MAIN_NEEDS = 16.5, 3.3e9
"""The bytes per parameter, and the further bytes, with which a large model fits as lean state. They are fitted to
the planner's results, and serve only the advice in a refusal."""
RESIDENT_NEEDS = (15.0, 3.4e9), (10.5, 3.3e9)
"""Both of them, if the exact weights are on the card."""
LARGE_MODEL = 2e8
"""The parameters from which these needs apply."""
POOL_BYTES = 8
"""For each element of an activation, and its gradient."""
POOL_SLOWDOWN = 10.0
"""No pool is planned whose links would take this many times as long as its cards. It is a judgement, not measured."""


def pretraining_worth(dial: Dial, overrides: Sequence[str], club: Predicted) -> Worth:
    """The worth of the friends in `club`, in a run of ``shoal pretrain`` whose size `dial` gives.

    Raises:
        UserError: an override cannot be used, the cards cannot hold the model, or they would need more than a year.
    """
    assert dial.parameters is not None
    given = Draft(Source.parse('name = "pretrain"', file="", overrides=overrides))
    recipe = recipe_for(given, scaling.shape_for(dial.parameters), dial.tokens)
    worth = club.worth(given, recipe, looks_ahead=True)
    step_s = math.inf if worth is None or worth.together_s is None else worth.together_s
    if worth is None or run_seconds(recipe.steps, step_s) > LONGEST_S:
        raise refusal(given, recipe, club, step_s, dial.tokens)
    shape = recipe.shape
    weights = f"all {count(shape.parameters)} are trained, in {shape.layers} layers of width {shape.width:,}"
    return replace(worth, weights=weights)


def step_time_here(threads: int | None, workers: int | None) -> StepTime:
    """For this machine, with so many `threads` for each of its `workers`."""
    slot = Slot.here()
    gpus = slot.gpus[:workers]
    known = ((find_card(each.model), each.memory_bytes / FREE_SHARE / 2**30) for each in gpus)
    cards = [replace(card, memory_gib=memory_gib) for card, memory_gib in known if card is not None]
    if gpus and len(cards) == len(gpus):
        cards.sort(key=lambda card: card.flops, reverse=True)  # the first one counts as the host
        main_bytes = slot.memory_bytes / len(cards) or MAIN_BYTES
        return Predicted(
            cards, LOOPBACK.bandwidth_bytes_per_s or 0.0, is_club=False, main_bytes=main_bytes, sends_shards=False
        )
    if gpus:
        speeds = [device.flops for device in cluster_for(on_this_machine(len(gpus))).devices]
        return Measured(gpus[0].kind, threads or 1, sum(speeds) / speeds[0])
    cores = threads_each([slot])
    return Measured("cpu", min(cores, threads * (workers or 1)) if threads else cores)


@dataclass(frozen=True, slots=True)
class Predicted(Prediction):
    """The `StepTime` of a group of `cards`, at the loss of one machine. In a club, each is another member's.

    Args:
        main_bytes: the free main memory beside each card.
        sends_shards: the members get their tokens from the host, and not from the Hub.
    """

    cards: Sequence[Card]
    uplink_bytes_per_s: float
    is_club: bool = True
    main_bytes: float = MAIN_BYTES
    sends_shards: bool = True

    def __call__(self, given: Draft, recipe: Recipe) -> float:
        worth = self.worth(given, recipe)
        if worth is None or worth.together_s is None:
            return math.inf
        return worth.together_s / CLUB_SHARE if self.is_club and len(self.cards) > 1 else worth.together_s

    def worth(self, given: Draft, recipe: Recipe, *, looks_ahead: bool = False) -> Worth | None:
        """None if the host cannot hold the model, and a pool would do little but wait for its links."""
        job = stand_in(given, recipe)
        may_pool = asks_for_pool(job) or self._suits_pool(recipe)
        card_bytes = FREE_SHARE * self.cards[0].memory_gib * 2**30
        most_parameters = max(card_bytes / LEAST_CARD_BYTES, self.main_bytes / LEAST_MAIN_BYTES)
        if not (may_pool or given.has("mixing.name", "optimizer.name")) and recipe.shape.parameters > most_parameters:
            return None
        corpus_bytes = recipe.tokens * dtype_for(recipe.shape.vocab).itemsize if self.sends_shards else None
        group = Homes(job, self.uplink_bytes_per_s, main_bytes=self.main_bytes, corpus_bytes=corpus_bytes)
        if not may_pool and group.alone(self.cards[0], job.model.adapt.frozen) is None:
            return None
        return group_worth(group, self.cards, may_quantise=False, looks_ahead=looks_ahead)

    def least_s(self, recipe: Recipe) -> float:
        return recipe.flops_per_step / sum(card.product_flops for card in self.cards)

    def likely_holds(self, recipe: Recipe) -> bool:
        memories = self.cards[0].memory_gib * 2**30, self.main_bytes

        def suffices(needs: Sequence[tuple[float, float]]) -> bool:
            pairs = zip(needs, memories, strict=True)
            return all(slope * recipe.shape.parameters + base <= nbytes for (slope, base), nbytes in pairs)

        if recipe.shape.parameters < LARGE_MODEL or self._suits_pool(recipe):
            return True
        return suffices((CARD_NEEDS, MAIN_NEEDS)) or suffices(RESIDENT_NEEDS)

    def lack(self, shape: Shape) -> tuple[str, str]:
        problem = (
            f"the host's {self.cards[0].name} with {size(self.main_bytes)} of free main memory cannot hold this model"
        )
        card_bytes, main_bytes = (size(slope * shape.parameters + base) for slope, base in (CARD_NEEDS, MAIN_NEEDS))
        return problem, f"each member needs about {card_bytes} on its card and {main_bytes} of free main memory"

    def _suits_pool(self, recipe: Recipe) -> bool:
        """Whether a link carries the activations at a cut within `POOL_SLOWDOWN` times the cards' computing."""
        sending_s = POOL_BYTES * recipe.shape.width / self.uplink_bytes_per_s
        computing_s = recipe.shape.flops_per_token(recipe.window) / sum(card.flops for card in self.cards)
        is_possible = run_seconds(recipe.steps, self.least_s(recipe)) <= LONGEST_S
        return len(self.cards) > 1 and is_possible and sending_s <= POOL_SLOWDOWN * computing_s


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
    """The job of `timed`, with the user's precision and the run's optimizer."""
    precision = given.source.value(("run", "precision")) or "auto"
    optimizer = "adamw" if phases.is_published(given) else "muon"
    settings = Source(raw={"run": {"precision": precision, "threads": threads}, "optimizer": {"name": optimizer}})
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
