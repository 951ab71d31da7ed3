"""Revisions of a schedule's settings, and what must hold for them.

A revised run begins with another end, rate and clipping. The host then orders the schedule's own, so that all other
checks know its length. Members that sleep, join or return later have the first ones.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby, pairwise
from random import Random
from typing import Any

from elastic.schedules import AWAY, GONE, TIMING, Revised, Schedule, earliest_end
from shoal.job import Job
from shoal.runtime.loop.settings import SHORTEST, Order, Timed
from shoal.runtime.step.trainer import Trainer

REVISIONS_FROM = 130_000
SHARE = 0.4
ANNOUNCING_STEPS = 4
"""Nothing happens to the host for so many of its steps after its order, in which the anchor hears of it. Nor is a
member exiled before then, since it would train to the first end. Over a slow path the order may still be on its way
when the host ends the run."""


def with_revision(schedule: Schedule) -> Schedule:
    """After all events are drawn."""
    random = Random(f"revision {schedule.seed}")
    if schedule.seed < REVISIONS_FROM or schedule.layout == TIMING or random.random() >= SHARE:
        return schedule
    undisturbed_s = min((event.at for event in schedule.of(schedule.host, *AWAY, *GONE)), default=schedule.ended_at)
    undisturbed_s = min([undisturbed_s, *(event.at for event in schedule.of_kind("exile"))])
    latest = min(0.5 * earliest_end(schedule), undisturbed_s - ANNOUNCING_STEPS * schedule.host_step_s)
    may_end_unheard = schedule.of(schedule.host, "slow path") and schedule.of_kind("shoal end")
    if latest <= 0 or schedule.has_weak_host or may_end_unheard:
        return schedule
    kind = random.choice(("later end", "earlier end", "time"))
    departures = [event.at for event in schedule.of_kind(*AWAY, *GONE) if event.at < latest]
    earliest = random.choice(departures or [0.0])  # so that a member misses the order
    return replace(schedule, revised=Revised(min(latest, earliest + random.expovariate(1 / schedule.step_s)), kind))


def first_job(schedule: Schedule, job: Job) -> Job:
    """The job with which every member is started, if `job` is the one that it must end with."""
    if schedule.revised is None:
        return job
    steps = 3 * schedule.steps // 4 if schedule.revised.kind == "later end" else 2 * schedule.steps
    return job.with_values({"run.steps": steps, "optimizer.lr": job.optimizer.lr / 2, "optimizer.clip": None})


def order_at(now: float, schedule: Schedule, job: Job) -> Order | None:
    """What the host's user has ordered. A time is far too short, so the run shortens itself as far as it may."""
    if schedule.revised is None or now < schedule.revised.at:
        return None
    order = Order(number=1, steps=schedule.steps, optimizer={"lr": job.optimizer.lr, "clip": job.optimizer.clip})
    if schedule.revised.kind != "time":
        return order
    planned = int(schedule.steps / SHORTEST)
    return replace(order, steps=planned, timed=Timed(seconds=schedule.step_s, planned=planned, most=planned))


@dataclass(frozen=True, slots=True, kw_only=True)
class UsedSettings:
    """The settings with which `member` has begun a `step`, in the `epoch` of these peers."""

    member: str
    epoch: tuple[int, tuple[str, ...]]
    step: int
    steps: int
    lr: float
    clip: float | None
    rate: float
    is_warm: bool


def recording(step: Callable[[Trainer, int], Any], used: list[UsedSettings]) -> Callable[[Trainer, int], Any]:
    """`Trainer.step`, which also adds to `used`."""

    def recorded(trainer: Trainer, t: int) -> Any:
        world = trainer.world
        job = trainer.pipeline.job
        settings = UsedSettings(
            member=world.me,
            epoch=(world.members.epoch, world.peers),
            step=t,
            steps=job.run.steps,
            lr=job.optimizer.lr,
            clip=job.optimizer.clip,
            rate=trainer._rate(t),
            is_warm=t >= job.schedule.warmup,
        )
        used.append(settings)
        return step(trainer, t)

    return recorded


def problems(used: Sequence[UsedSettings]) -> Iterator[str]:
    """Members that train together have one revision, and the rate rises only with the order, which changes `lr`."""
    first: dict[object, UsedSettings] = {}
    for each in used:
        other = first.setdefault((each.epoch, each.step), each)
        if replace(other, member=each.member) != each and len(each.epoch[1]) > 1:
            yield f"revision: {other.member} and {each.member} take step {each.step} with different settings"
    for member, own in groupby(sorted(used, key=lambda each: each.member), key=lambda each: each.member):
        for before, after in pairwise(own):
            if before.is_warm and before.step < after.step and before.lr == after.lr and before.rate < after.rate:
                yield f"revision: the rate of {member} rises at step {after.step}"
