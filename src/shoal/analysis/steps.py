"""The step table: when each worker finished each step and with which loss, built from the workers' event logs.

A step lasts from one ``step`` event of a worker to its next. `shoal report`, `watch`, `compare` and `explain` all take
their steps from this table.
"""

from __future__ import annotations

import math
import statistics
from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import chain
from typing import NamedTuple

from shoal.core.world import Peer
from shoal.job import Job
from shoal.utils.intervals import Interval
from shoal.utils.trace import WINDOW, Event, Span

WARMUP = 3
"""A worker's first steps are not timed: they load code, fill caches and open connections."""

MEMBERSHIP = ("epoch", "synchronisation", "members")
"""Events that a worker logs when the membership changes, before the step that they name."""


class Row(NamedTuple):
    """One step of one worker.

    Args:
        start: None unless the preceding step was logged directly before it.
        loss: summed over `weight` labelled tokens; both are 0 on a worker that computes no loss.
    """

    start: float | None
    stop: float
    loss: float
    weight: float
    warmup: bool


class StepTable:
    """The steps of one session. A step that was rolled back is replaced by its repetition."""

    def __init__(self, events: Mapping[Peer, Iterable[Event]]) -> None:
        self.rows: dict[Peer, dict[int, Row]] = {peer: {} for peer in events}
        """Worker → step → row, in ascending order of steps."""
        self.ended: dict[int, float] = {}
        """Step → when the last worker finished it."""
        self._losses: dict[int, float] = {}
        self._taken: dict[int, tuple[float, float]] = {}
        self._interrupted = set[int]()
        self.add(chain.from_iterable(events.values()))

    def add(self, events: Iterable[Event]) -> None:
        """Append events, each worker's in the order of its log."""
        changed = set[int]()
        for event in events:
            step = event.fields.get("step")
            if not isinstance(step, int) or not math.isfinite(event.at):
                continue
            if event.kind == "step":
                changed.update(self._append(step, event))
            elif event.kind == "saving":
                self._interrupted.add(step + 1)
            elif event.kind in MEMBERSHIP:
                self._interrupted.add(step)
        for step in changed:
            self._aggregate(step)

    @property
    def time_s(self) -> float:
        """When the last step ended."""
        return max(self.ended.values(), default=0.0)

    @property
    def with_loss(self) -> list[int]:
        """Steps that have a loss; none in timing mode."""
        return sorted(self._losses)

    @property
    def timed(self) -> list[int]:
        """Steps that at least one worker has timed."""
        return sorted(self._taken)

    def loss(self, step: int) -> float:
        """The mean over all workers' labelled tokens."""
        return self._losses[step]

    def taken(self, step: int) -> tuple[float, float]:
        """The step's duration on the median worker and on the slowest."""
        return self._taken[step]

    def ends(self) -> dict[Peer, dict[int, float]]:
        """Worker → step → when it ended."""
        return {peer: {step: row.stop for step, row in rows.items()} for peer, rows in self.rows.items()}

    def windows(self, peer: Peer) -> dict[int, Interval]:
        """Step → its interval, for the steps after the warm-up whose start is known."""
        rows = self.rows[peer].items()
        return {step: (row.start, row.stop) for step, row in rows if row.start is not None and not row.warmup}

    def interrupted(self, job: Job) -> frozenset[int]:
        """Steps whose time includes an evaluation, a checkpoint or a membership change."""
        periods = (
            (job.run.evaluation_period, job.run.checkpoint_every) if self._losses else ()
        )  # timing mode does neither
        due = {step for step in self.ended if any(n and step % n == 0 for n in periods)}
        return frozenset((due | self._interrupted) & self.ended.keys() - {0})

    def _append(self, step: int, event: Event) -> list[int]:
        """Returns the steps whose rows have changed."""
        rows, changed = self.rows.setdefault(event.peer, {}), [step]
        while rows and next(reversed(rows)) >= step:
            changed.append(rows.popitem()[0])
        before = rows.get(step - 1) if len(changed) == 1 else None
        loss = weight = 0.0
        with suppress(KeyError, TypeError, ValueError):
            loss, weight = float.fromhex(event.fields["loss"]), float(event.fields["weight"])
        rows[step] = Row(before and before.stop, event.at, loss, weight, len(rows) < WARMUP)
        return changed

    def _aggregate(self, step: int) -> None:
        rows = [own[step] for own in self.rows.values() if step in own]
        for totals in (self.ended, self._losses, self._taken):
            totals.pop(step, None)
        if rows:
            self.ended[step] = max(row.stop for row in rows)
        if taken := [r.stop - r.start for r in rows if r.start is not None and r.stop > r.start and not r.warmup]:
            self._taken[step] = statistics.median(taken), max(taken)
        if rows := [row for row in rows if row.weight > 0]:
            self._losses[step] = sum(row.loss for row in rows) / sum(row.weight for row in rows)


def covered(windows: Mapping[int, Interval], spans: Sequence[Span], since: float = -math.inf) -> set[int]:
    """The steps for which a worker's spans are complete.

    A killed worker's spans end before its event log does, and a long run keeps the spans of only some steps.

    Args:
        windows: step → its interval.
        since: earlier spans have not been read.
    """
    stops = sorted(span.stop for span in spans)
    reached = {step: at for step, at in windows.items() if stops and at[0] >= since and at[1] <= stops[-1]}
    kept = {step // WINDOW for step, (low, high) in reached.items() if stops[bisect_right(stops, low)] <= high}
    return {step for step in reached if step < WINDOW or step // WINDOW in kept}
