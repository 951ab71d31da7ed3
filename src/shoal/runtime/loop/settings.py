"""The settings of an elastic run that may change while it trains: its end, its learning rate and its clipping.

They have a `Revision`, which each member stores in its run folder. `shoal.runtime.elastic.revising` has the members
agree on the newest one.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from shoal.job import Job
from shoal.optim.schedules import Bend


@dataclass(frozen=True, slots=True, kw_only=True)
class Revision:
    """One version of a run's settings.

    Args:
        number: the revisions before this one.
        orders: those of them that an organiser has asked for. They outrank any number of automatic ones.
        steps, lr, clip: ``run.steps``, ``optimizer.lr`` and ``optimizer.clip``.
        bend: keeps the decay of the rate continuous after the end has moved.
        time_s: the training time that the run keeps to by revising its `steps`; None if they are fixed.
        trained_s: its training time so far, which is no part of the settings.
    """

    number: int = 0
    orders: int = 0
    steps: int
    lr: float
    clip: float | None = None
    bend: Bend | None = None
    time_s: float | None = None
    trained_s: float = field(default=0.0, compare=False)

    @classmethod
    def of(cls, job: Job) -> Revision:
        """The first revision of a run of `job`."""
        return cls(steps=job.run.steps, lr=job.optimizer.lr, clip=job.optimizer.clip)

    def applied_to(self, job: Job) -> Job:
        return job.with_values({"run.steps": self.steps, "optimizer.lr": self.lr, "optimizer.clip": self.clip})


@dataclass(frozen=True, slots=True, kw_only=True)
class Order:
    """An organiser's request to change the settings.

    Args:
        values: dotted key → new value, for the keys of `Revision.applied_to`.
        time_s: the new `Revision.time_s`.
    """

    values: dict[str, int | float | None] = field(default_factory=dict[str, int | float | None])
    time_s: float | None = None
