"""Skips steady steps of a group that trains.

The group's samples and steps move on as if it had taken them, while its turns keep their numbers. The rounds in flight
are therefore not disturbed. Each worker skips after the same turn, and its clock moves on with it.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from elastic.weeks.accounts import Stretch
from elastic.weeks.machines import WINDOW_TURNS
from shoal.elastic.timing import StepBoundaries
from shoal.runtime.loop.epoch_loop import Training

SETTLING_TURNS = 6
"""The first turns of an epoch, in which rounds fill the links, are not extrapolated."""
LAST_TURNS = 3
"""So many are simulated before a change of members, and before the end."""


class Skip(NamedTuple):
    """What follows a turn: `steps` that take `steps_s`, and perhaps a checkpoint."""

    steps: int = 0
    steps_s: float = 0.0
    saving_s: float = 0.0

    @property
    def seconds(self) -> float:
        return self.steps_s + self.saving_s


@dataclass(kw_only=True)
class Group:
    """The workers of one epoch.

    Args:
        skips: turn → what the first worker to end it has decided.
        ends: when the latest turns were first ended, by the simulator's clock.
    """

    stretch: Stretch
    skips: dict[int, Skip] = field(default_factory=dict)
    ends: deque[float] = field(default_factory=lambda: deque(maxlen=WINDOW_TURNS + 1))

    def steady_skip(self, training: Training, within_s: float, until_change_s: float) -> Skip:
        """The steps that fit both times; none until the epoch has settled."""
        if len(self.skips) < SETTLING_TURNS + WINDOW_TURNS or len(self.ends) <= WINDOW_TURNS:
            return Skip()
        stride = training.parts.trainer.drawn.stride
        turn_s = (self.ends[-1] - self.ends[0]) / WINDOW_TURNS
        step_s = turn_s / stride
        left = training.job.run.steps - training.history.done - LAST_TURNS * stride
        steps = min(math.ceil(within_s / step_s), (until_change_s - LAST_TURNS * turn_s) / step_s, left)
        steps = max(0, math.floor(steps))
        return Skip(steps, steps * step_s)


def carry_out(skip: Skip, training: Training) -> None:
    """Move a worker's steps on, and the moments from which it times the next turn."""
    trainer = training.parts.trainer
    if skip.steps:
        drawn = trainer.drawn
        samples = skip.steps * training.job.batch.size
        stride = max(drawn.stride, math.nextafter(1.0, 2.0))  # with exactly 1, turns and steps have the same numbers
        moved = {"leases": drawn.leases.after(samples), "ahead": drawn.ahead + samples}
        trainer.drawn = replace(drawn, stride=stride, until=training.job.run.steps, **moved)
        training.history.record_step(skip.steps)
        training.history.record_reports(training.history.done)
    boundaries: Any = next(hook for hook in trainer.hooks if isinstance(hook, StepBoundaries))
    boundaries._ended_at += skip.seconds
    boundaries._monitor._stalls.progress_at += skip.seconds
    if (closing := getattr(trainer.mixing, "_closing", None)) is not None:
        closing._advanced_at += skip.seconds
        closing._ends.extend([end + skip.seconds for end in closing._ends])
