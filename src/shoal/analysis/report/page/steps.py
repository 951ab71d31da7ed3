"""What each step of a run took and lost, put together from the workers' events as they come."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable
from contextlib import suppress

from shoal.analysis.report.lanes import WARMUP
from shoal.core.world import Peer
from shoal.utils.trace import Event


class Steps:
    """All steps of a session, in a few numbers each."""

    def __init__(self) -> None:
        self.ended: dict[int, float] = {}
        """Step → when the last worker had done it."""
        self._losses: dict[int, tuple[float, float]] = {}
        self._taken: dict[int, list[float]] = {}
        self._known: dict[int, tuple[float, float]] = {}
        self._before: dict[Peer, tuple[int, float, int]] = {}
        """The last step of each worker, its end, and how many there were."""

    def add(self, events: Iterable[Event]) -> None:
        """Take in what workers have logged, each what follows on what it had logged before."""
        for event in events:
            step = event.fields.get("step") if event.kind == "step" else None
            if isinstance(step, int) and math.isfinite(event.at):
                self._add(step, event)

    @property
    def time_s(self) -> float:
        """When the last step was done."""
        return max(self.ended.values(), default=0.0)

    @property
    def with_loss(self) -> list[int]:
        """Steps of which there is a loss: none of a run that computed no values."""
        return sorted(self._losses)

    @property
    def timed(self) -> list[int]:
        """Steps of which is known how long they took."""
        return sorted(self._taken)

    def loss(self, step: int) -> float:
        """The mean over workers."""
        loss, weight = self._losses[step]
        return loss / weight

    def taken(self, step: int) -> tuple[float, float]:
        """Seconds of the median worker and of the slowest."""
        if step not in self._known:
            self._known[step] = statistics.median(self._taken[step]), max(self._taken[step])
        return self._known[step]

    def _add(self, step: int, event: Event) -> None:
        self.ended[step] = max(event.at, self.ended.get(step, event.at))
        before, ended, count = self._before.get(event.peer, (step, event.at, 0))
        self._before[event.peer] = step, event.at, count + 1
        if count >= WARMUP and before == step - 1 and event.at > ended:
            self._taken.setdefault(step, []).append(event.at - ended)
            self._known.pop(step, None)
        with suppress(KeyError, TypeError, ValueError):
            loss, weight = float.fromhex(event.fields["loss"]), float(event.fields["weight"])
            if weight > 0:
                sums = self._losses.get(step, (0.0, 0.0))
                self._losses[step] = sums[0] + loss, sums[1] + weight
