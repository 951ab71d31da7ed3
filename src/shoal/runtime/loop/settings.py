"""The settings of an elastic run that may change while it trains: its end, its learning rate and its clipping.

They have a `Revision`, which each member stores in its run folder. An organiser's command leaves an `Order` there, and
`shoal.elastic.revising` has the members agree on the result.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field, TypeAdapter

from shoal.job import Job
from shoal.optim.schedules import Bend, decay_progress, learning_rate
from shoal.utils.files import write_whole

type Steps = Annotated[int, Field(ge=1)]
type Amount = Annotated[float, Field(ge=0, allow_inf_nan=False)]
type Session = tuple[Amount, Amount]

NOTICED_RISE = 1.05
SHORTEST = 0.75
"""The share of its planned steps that a run takes even if it then overruns its time."""
HORIZON = 0.5
"""The speed is averaged over this share of the time that is left. A run of days thus ignores the time of day at first,
and follows its members ever more closely towards its end."""
LAST_SHARE = 0.02
"""A run always counts on this share of its time being left, in which the rate can finish its decay."""
FIRST_SHARE = 0.05
"""The share of its time that a run trains before it trusts its speed."""
TOLERANCE = 0.05
DOUBT = 0.05
"""The steps stay if they would miss the time by less than `TOLERANCE`, and `DOUBT` for each time that the rest of the
run is as long as its past. An early speed may be that of one evening."""
PAUSE_SHARE = 1e-4
"""A pause of less than this share of a run's time does not end a session."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunPace:
    """How far a run has come, and how fast.

    Args:
        step, seconds: its steps and its training time so far.
        recent_steps, recent_s: the same, with less weight for what is long past.
        returns: its returns to a checkpoint. The steps that these have undone do not count, but their time does.
        sessions: from when until when a timed run has trained, by its own clock. They include the time of steps that
            were discarded, and count it once if members trained apart at the same time.
    """

    step: int = 0
    seconds: Amount = 0.0
    recent_steps: Amount = 0.0
    recent_s: Amount = 0.0
    returns: int = 0
    sessions: tuple[Session, ...] = ()

    @property
    def step_s(self) -> float | None:
        """The recent time of a step, if any has been timed."""
        return self.recent_s / self.recent_steps if self.recent_s and self.recent_steps else None


@dataclass(frozen=True, slots=True, kw_only=True)
class Timed:
    """A run that keeps to a training time of `seconds`, for which `planned` steps were expected. It takes no more than
    the `most` steps that its corpus allows."""

    seconds: Amount
    planned: Steps
    most: Steps


@dataclass(frozen=True, slots=True, kw_only=True)
class Order:
    """An organiser's request to change the settings.

    Args:
        number: grows from one order to the next.
        steps, timed: the new end, unless `steps` is None.
        optimizer: the new values of these fields of a `Revision`.
    """

    number: int
    steps: Steps | None = None
    timed: Timed | None = None
    optimizer: dict[Literal["lr", "clip"], Amount | None] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class Revision:
    """One version of a run's settings.

    Args:
        number: counts the changes.
        steps, lr, clip: ``run.steps``, ``optimizer.lr`` and ``optimizer.clip``.
        bend: keeps the decay of the rate continuous where the end has moved.
        timed: None unless the run revises its own steps.
        end_order, optimizer_order: the last `Order` about the end, and about the rate or the clipping. They are kept
            apart, because an organiser who has been away knows only an outdated end.
    """

    number: int = field(default=0, compare=False)
    steps: Steps
    lr: Amount
    clip: Amount | None = None
    bend: Bend | None = None
    timed: Timed | None = None
    end_order: int = 0
    optimizer_order: int = 0
    pace: RunPace = field(default=RunPace(), compare=False)

    @classmethod
    def of(cls, job: Job) -> Revision:
        """The first revision of a run of `job`."""
        return cls(steps=job.run.steps, lr=job.optimizer.lr, clip=job.optimizer.clip)

    def applied_to(self, job: Job) -> Job:
        """`job` with these settings; itself if it has them."""
        if (self.steps, self.lr, self.clip) == (job.run.steps, job.optimizer.lr, job.optimizer.clip):
            return job
        if self.steps != job.run.steps:
            job = job.with_values({"run.steps": self.steps, "run.epochs": None})
        return job.with_values({"optimizer.lr": self.lr, "optimizer.clip": self.clip})

    def rise_since(self, before: Revision, step: int, job: Job) -> str:
        """A notice if the end of this revision raises the rate at `step`, which had decayed `before`; else empty."""
        rates = [
            learning_rate(**dict(job.schedule), base=each.lr, steps=each.steps, bend=each.bend)(step)
            for each in (before, self)
        ]
        if self.lr > before.lr or rates[1] <= NOTICED_RISE * rates[0]:
            return ""
        return f"the later end raises the learning rate from {rates[0]:.2g} to {rates[1]:.2g}, and at first the loss"

    def ordered(self, order: Order, job: Job) -> Revision:
        """This revision with what is new of `order`. A later end gets the schedule of a run of that length."""
        revision = self
        if order.optimizer and order.number > self.optimizer_order:
            revision = replace(revision, optimizer_order=order.number, **order.optimizer)
        if order.steps is None or order.number <= self.end_order:
            return revision
        pace = self.pace
        if order.timed is not None and not pace.seconds:  # its steps so far were not timed
            pace = replace(pace, seconds=order.timed.seconds * pace.step / order.steps)
        bend = None if order.steps > self.steps else self.ending_at(order.steps, job).bend
        return replace(revision, steps=order.steps, bend=bend, timed=order.timed, end_order=order.number, pace=pace)

    def ending_at(self, steps: int, job: Job) -> Revision:
        """This revision with `steps`, over which the rate goes on decaying from where it is."""
        if steps == self.steps:
            return self
        step = self.pace.step
        shape = {"warmup": job.schedule.warmup, "decay": job.schedule.decay}
        progress = decay_progress(step, steps=self.steps, bend=self.bend, **shape)
        is_decaying = progress or decay_progress(step, steps=steps, **shape)
        return replace(self, steps=steps, bend=Bend(step, progress) if is_decaying else None)

    # --------------------------------------------------------------------------------------------- keeping to a time

    def trained_to(self, step: int, seconds: float) -> Revision:
        """This revision once the run has reached `step`, after so many further `seconds`."""
        pace = self.pace
        weight = math.exp(-seconds / (HORIZON * self._left_s(self.timed))) if self.timed else 1.0
        pace = replace(
            pace,
            step=step,
            seconds=pace.seconds + seconds,
            recent_steps=weight * pace.recent_steps + step - pace.step,
            recent_s=weight * pace.recent_s + seconds,
        )
        return replace(self, pace=pace)

    def with_sessions(self, further: Iterable[Session]) -> Revision:
        """This revision, once it is known that the run has also trained in these sessions."""
        if self.timed is None:
            return self
        sessions = list[Session]()
        for start, stop in sorted([*self.pace.sessions, *further]):
            if sessions and start <= sessions[-1][1] + PAUSE_SHARE * self.timed.seconds:
                sessions[-1] = sessions[-1][0], max(stop, sessions[-1][1])
            else:
                sessions.append((start, stop))
        seconds = max(self.pace.seconds, sum(stop - start for start, stop in sessions))
        return replace(self, pace=replace(self.pace, seconds=seconds, sessions=tuple(sessions)))

    def steps_in_time(self) -> int:
        """The steps that the run should have at its present pace."""
        timed = self.timed
        step_s = self.pace.step_s
        if timed is None or step_s is None or not self._is_off_time:
            return self.steps
        fitting = min(self.pace.step + math.ceil(self._left_s(timed) / step_s), max(timed.most, timed.planned))
        steps = max(fitting, math.ceil(SHORTEST * timed.planned), self.pace.step + 1)
        return steps if abs(steps - self.steps) * step_s > TOLERANCE * timed.seconds else self.steps

    @property
    def expected_s(self) -> float:
        """The training time of the whole run at its present pace."""
        return self.pace.seconds + (self.steps - self.pace.step) * (self.pace.step_s or 0.0)

    @property
    def overruns(self) -> bool:
        """Whether the run will take longer than its time, and cannot shorten itself any further."""
        is_late = self.timed is not None and self.expected_s > self.timed.seconds
        return is_late and self._is_off_time and self.steps_in_time() == self.steps

    @property
    def _is_off_time(self) -> bool:
        timed = self.timed
        if timed is None or self.pace.seconds < FIRST_SHARE * timed.seconds or self.pace.step >= self.steps:
            return False
        allowed_s = timed.seconds * (TOLERANCE + DOUBT * self._left_s(timed) / self.pace.seconds)
        return abs(self.expected_s - timed.seconds) > allowed_s

    def _left_s(self, timed: Timed) -> float:
        return max(timed.seconds - self.pace.seconds, LAST_SHARE * timed.seconds)


_ADAPTERS = {kind: TypeAdapter(kind) for kind in (Revision, Order)}


def stored[T: (Revision, Order)](kind: type[T], file: Path) -> T | None:
    """The record that `store` has written; None if it is missing or damaged."""
    with suppress(OSError, ValueError):
        record = _ADAPTERS[kind].validate_json(file.read_bytes())
        assert isinstance(record, kind)
        return record
    return None


def store(record: Revision | Order, file: Path) -> None:
    write_whole(file, _ADAPTERS[type(record)].dump_json(record, indent=1))
