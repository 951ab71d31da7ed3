"""The schedule interface."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, Protocol

ActionKind = Literal["F", "B", "I", "W"]
"""Forward; full backward; backward for the inputs only; backward for the weights only (after its I)."""


@dataclass(frozen=True, slots=True)
class Action:
    """One pass over one micro-batch. `stage` is the segment's index in its pipeline, in topological order."""

    kind: ActionKind
    stage: int
    microbatch: int


class Schedule(Protocol):
    """The signature of a schedule module's ``strategy``."""

    def __call__(self, devices: Sequence[str], microbatches: int) -> Mapping[str, Sequence[Action]]:
        """Each device's actions, in order.

        Every stage must run F for micro-batches 0, 1, … in that order, and likewise B (or I, and later W). The lists
        must be free of deadlock at any speeds. That is a property of all of them together, so one call returns all.

        Args:
            devices: the device of each stage; a device may have several stages anywhere. For a model with branches
                this is a `Stages`.
            microbatches: at least 1, and independent of the number of stages.

        Raises:
            UserError: the schedule does not support this pipeline.
        """
        ...
