"""A recorded run: the spans and steps of its newest session on one clock, and the steps chosen for analysis."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, replace
from statistics import median

from shoal.analysis.explain.clocks import Clock, clocks, on_one_clock
from shoal.analysis.explain.epochs import Epoch, Excerpt, epochs_of, excerpt_of, last_trained
from shoal.analysis.steps import StepTable, covered
from shoal.core.world import Peer
from shoal.errors import UserError
from shoal.preparation.prepare import Prepared
from shoal.processes.log_reader import SIMULATED, Logs
from shoal.runtime.worker import RunFolder
from shoal.simulation.jobs.steady_state import measured_steps
from shoal.utils.intervals import Interval
from shoal.utils.trace import Event, Span

STEPS = 40
"""At most this many steps are analysed."""

Ends = Mapping[Peer, Mapping[int, float]]
"""Worker → step → when it ended."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Recorded:
    """A run, or one membership epoch of an elastic run. Times are virtual if it was simulated.

    Args:
        prepared: with the plan and cluster of the `epoch`, if there is one.
        first: the step with which a replay begins.
        steps: the timed steps: whole cycles, after a warm-up.
        cycle: the number of steps after which the synchronisation algorithm and its topology repeat.
        clock_error_s: bound on the error between the times of different workers.
        fetching_s: per step, how long each worker's passes waited for data.
    """

    prepared: Prepared
    simulated: bool
    spans: Mapping[Peer, Sequence[Span]]
    ends: Ends
    first: int
    steps: tuple[int, ...]
    cycle: int
    clock_error_s: float
    fetching_s: Mapping[Peer, float]
    epoch: Epoch | None = None

    @property
    def step_s(self) -> float:
        return mean_step(self.ends, self.steps)

    @property
    def window(self) -> tuple[float, float, Peer]:
        """Start and end of the timed steps on the worker that finished last, and that worker."""
        last = max(self.ends, key=lambda peer: self.ends[peer][self.steps[-1]])
        return self.ends[last][self.steps[0] - 1], self.ends[last][self.steps[-1]], last

    @property
    def stretches(self) -> list[Interval]:
        """The parts of `window` between interrupted steps."""
        ends, steps = self.ends[self.window[2]], {*self.steps}
        return [(ends[first - 1], ends[_last(first, steps)]) for first in self.steps if first - 1 not in steps]


def mean_step(ends: Ends, steps: Sequence[int]) -> float:
    """The mean duration of `steps` over all workers."""
    taken = [found[step] - found[step - 1] for found in ends.values() for step in steps]
    return sum(taken) / len(taken)


def recorded(folder: RunFolder, logs: Logs | None = None) -> Recorded:
    """Read the newest session of a run; of an elastic run, its last membership epoch.

    Args:
        logs: of `folder`, if they have been read already.

    Raises:
        UserError: the folder is not a run, lacks the logs of a worker, or has too few steps.
    """
    logs = logs or Logs(folder)
    if epoch := last_trained(epochs_of(logs), logs):
        return replace(_aligned(excerpt_of(epoch, logs), logs), epoch=epoch)
    if logs.open:
        raise UserError("no plan of a membership epoch is recorded", file=str(folder.root), hint="name another run")
    return recorded_locally(logs)


def recorded_locally(logs: Logs) -> Recorded:
    """Like `recorded`, but of the workers in `logs` only, across all epochs."""
    excerpt = Excerpt(prepared=logs.prepared, events=logs.events, spans=logs.spans, since=logs.since)
    return _aligned(excerpt, logs)


def too_short(folder: RunFolder) -> UserError:
    return UserError("too few steps to analyse", file=str(folder.root), hint="train for 20 steps or more")


def _aligned(excerpt: Excerpt, logs: Logs) -> Recorded:
    """Put `excerpt` on one clock and choose its timed steps."""
    prepared, table = excerpt.prepared, StepTable(excerpt.events)
    spans, ends = excerpt.spans, table.ends()
    if missing := [peer for peer in ends if not ends[peer] or not spans[peer]]:
        hint = "explain a run in which all workers have logged steps"
        raise UserError(f"{missing[0]} has logged no steps or no spans", file=str(logs.folder.root), hint=hint)
    windows = {peer: {n: (own.get(n - 1, -math.inf), at) for n, at in own.items()} for peer, own in ends.items()}
    common = set.intersection(*(covered(windows[peer], spans[peer], excerpt.since[peer]) for peer in ends))
    cycle, warmup = measured_steps(prepared.job, prepared.plan)
    first, steps = _timed_steps(cycle, warmup, common)
    if not steps:
        raise too_short(logs.folder)
    interrupted = table.interrupted(prepared.job)
    steps = tuple(step for step in steps if step not in interrupted) or steps
    simulated, error = logs.world() in SIMULATED, 0.0
    if not simulated:
        if logs.open:
            spans, ends = _converted(spans, ends, _coarse_clocks(ends, steps))
        found = clocks(spans, prepared.cluster.seconds)
        error = max(clock.error_s for clock in found.values())
        spans, ends = _converted(spans, ends, found)
    return Recorded(
        prepared=prepared,
        simulated=simulated,
        spans=spans,
        ends=ends,
        first=first,
        steps=steps,
        cycle=cycle,
        clock_error_s=error,
        fetching_s={peer: _fetching(events, steps) for peer, events in excerpt.events.items()},
    )


def _coarse_clocks(ends: Ends, steps: Sequence[int]) -> dict[Peer, Clock]:
    """Members start their clocks when they join. Assume that they finish steps together, unless messages tell more."""
    reference = ends[min(ends)]
    return {peer: Clock(offset_s=median(reference[n] - own[n] for n in steps)) for peer, own in ends.items()}


def _converted(
    spans: Mapping[Peer, Sequence[Span]], ends: Ends, by: Mapping[Peer, Clock]
) -> tuple[Mapping[Peer, Sequence[Span]], Ends]:
    return (
        {peer: on_one_clock(own, by[peer]) for peer, own in spans.items()},
        {peer: {step: by[peer].common(at) for step, at in own.items()} for peer, own in ends.items()},
    )


def _timed_steps(cycle: int, warmup: int, common: Set[int]) -> tuple[int, tuple[int, ...]]:
    """`Recorded.first` and `steps`: the newest consecutive steps in `common`, starting where a cycle starts."""
    runs = [(low, _last(low, common) + 1) for low in sorted(common) if low - 1 not in common]
    if not runs:
        return 0, ()
    long = [run for run in runs if run[1] - run[0] >= warmup + cycle]
    low, high = long[-1] if long else max(runs, key=lambda run: run[1] - run[0])
    start = -(-low // cycle) * cycle
    start = start if start + warmup + cycle <= high else low
    cycles = max(1, min(STEPS, high - start - warmup) // cycle)
    first = start + max(0, (high - start - warmup - cycles * cycle) // cycle * cycle)
    begin = min(first + warmup, max(low + 1, high - cycle))
    steps = range(begin, min(begin + cycles * cycle, high))
    return first, tuple(step for step in steps if step - 1 in common and step in common)


def _last(step: int, steps: Set[int]) -> int:
    """The last of the consecutive steps that begin with `step`."""
    while step + 1 in steps:
        step += 1
    return step


def _fetching(events: Sequence[Event], steps: Sequence[int]) -> float:
    waits = {e.fields["step"]: e.fields["seconds"] for e in events if e.kind == "data"}
    return sum(waits.get(step, 0.0) for step in steps) / len(steps)
