"""A run as its folder tells it: the spans and steps of its newest session, and which steps are looked at."""

from __future__ import annotations

import json
import math
from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise

from shoal.analysis.explain.clocks import clocks, on_one_clock
from shoal.core.world import Peer
from shoal.errors import UserError
from shoal.runtime.launch.log_reader import Logs
from shoal.runtime.launch.prepare import Prepared
from shoal.runtime.worker import RunFolder
from shoal.simulation.jobs.steady_state import measured_steps
from shoal.utils.intervals import Interval
from shoal.utils.trace import WINDOW, Event, Span

APART = frozenset({"evaluate", "checkpoint", "digest", "mean"})
"""Computations that training steps don't have. A step with one of them says little of the others."""

STEPS = 40
"""Steps that are looked at, at most."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Recorded:
    """A run. Seconds are of the world that it lived in.

    Args:
        ends: peer → step → when it ended.
        first: the step with which a replay begins.
        steps: those that are timed: whole turns of the mixing and topology, after a warm-up.
        turn: steps after which these repeat themselves.
        clock_error_s: by how much moments of different peers may be off.
        fetching_s: of a step, for which each peer's passes waited for samples.
    """

    prepared: Prepared
    simulated: bool
    spans: Mapping[Peer, Sequence[Span]]
    ends: Mapping[Peer, Mapping[int, float]]
    first: int
    steps: tuple[int, ...]
    turn: int
    clock_error_s: float
    fetching_s: Mapping[Peer, float]

    @property
    def step_s(self) -> float:
        """What a step took, a mean over workers."""
        return mean_step(self.ends, self.steps)

    @property
    def window(self) -> tuple[float, float, Peer]:
        """When the steps that are looked at began and ended for the peer that ended last, and who that is."""
        last = max(self.ends, key=lambda peer: self.ends[peer][self.steps[-1]])
        return self.ends[last][self.steps[0] - 1], self.ends[last][self.steps[-1]], last


def mean_step(ends: Mapping[Peer, Mapping[int, float]], steps: Sequence[int]) -> float:
    """Seconds of a step, a mean over these and over workers."""
    taken = [found[step] - found[step - 1] for found in ends.values() for step in steps]
    return sum(taken) / len(taken)


def ends_of(logs: Mapping[Peer, Sequence[Event]]) -> dict[Peer, dict[int, float]]:
    """When each peer's steps ended, from its events."""
    return {peer: {e.fields["step"]: e.at for e in events if e.kind == "step"} for peer, events in logs.items()}


def recorded(folder: RunFolder, logs: Logs | None = None) -> Recorded:
    """Read the newest session of a run.

    Args:
        logs: its own, if somebody has read them already.

    Raises:
        UserError: it is no run, or too short to say anything.
    """
    logs = logs or Logs(folder)
    prepared, events = logs.prepared, logs.events
    spans = dict[Peer, Sequence[Span]](logs.spans)
    ends = ends_of(events)
    wanted = logs.peers if logs.open else prepared.plan.peers  # whoever has joined has the plan of others
    if missing := [peer for peer in wanted if not ends.get(peer) or not spans[peer]]:
        problem = f"{missing[0]} has left no steps, or no spans"
        raise UserError(problem, file=str(folder.root), hint="explain a run that all workers have logged")
    simulated, error, since = _simulated(folder), 0.0, logs.since
    if not simulated:
        shown = clocks(spans, prepared.cluster.seconds)
        error = max(clock.error_s for clock in shown.values())
        spans = {peer: on_one_clock(mine, shown[peer]) for peer, mine in spans.items()}
        ends = {peer: {step: shown[peer].common(at) for step, at in mine.items()} for peer, mine in ends.items()}
        since = {peer: shown[peer].common(at) for peer, at in since.items()}
    turn, warmup = measured_steps(prepared.job, prepared.plan)
    first, steps = _looked_at(turn, warmup, ends, spans, since)
    if not steps:
        hint = "train for 20 steps or more"
        raise UserError("too short to say where its time went", file=str(folder.root), hint=hint)
    return Recorded(
        prepared=prepared,
        simulated=simulated,
        spans=spans,
        ends=ends,
        first=first,
        steps=steps,
        turn=turn,
        clock_error_s=error,
        fetching_s={peer: _fetching(found, steps) for peer, found in events.items()},
    )


def _looked_at(
    turn: int,
    warmup: int,
    ends: Mapping[Peer, Mapping[int, float]],
    spans: Mapping[Peer, Sequence[Span]],
    since: Mapping[Peer, float],
) -> tuple[int, tuple[int, ...]]:
    """(first, steps) of a `Recorded`: the newest ones in a row that all peers have told of, with the mixing at the same
    point as in the beginning."""
    whole = []
    for peer, found in ends.items():
        windows = {step: (found.get(step - 1, -math.inf), at) for step, at in found.items()}
        whole.append(told(windows, spans[peer], since[peer]))
    common = set.intersection(*whole)
    rows = [(low, _last(low, common) + 1) for low in sorted(common) if low - 1 not in common]
    if not rows:
        return 0, ()
    long = [row for row in rows if row[1] - row[0] >= warmup + turn]
    low, high = long[-1] if long else max(rows, key=lambda row: row[1] - row[0])
    start = -(-low // turn) * turn
    start = start if start + warmup + turn <= high else low
    turns = max(1, min(STEPS, high - start - warmup) // turn)
    first = start + max(0, (high - start - warmup - turns * turn) // turn * turn)
    begin = min(first + warmup, max(low + 1, high - turn))
    steps = [step for step in range(begin, min(begin + turns * turn, high)) if step - 1 in common and step in common]
    apart = set(_interrupted(ends, spans))
    quiet = [step for step in steps if step not in apart]
    return first, tuple(quiet or steps)


def _last(step: int, steps: Set[int]) -> int:
    """The last one of those that follow `step` without a gap."""
    while step + 1 in steps:
        step += 1
    return step


def told(windows: Mapping[int, Interval], spans: Sequence[Span], since: float = -math.inf) -> set[int]:
    """The steps of which a peer's spans tell: those of a killed worker end before its log, and of a long run some steps
    are kept.

    Args:
        windows: step → from when to when it lasted.
        since: when they begin to tell.
    """
    stops = sorted(span.stop for span in spans)
    reached = {step: at for step, at in windows.items() if stops and at[0] >= since and at[1] <= stops[-1]}
    kept = {step // WINDOW for step, (low, high) in reached.items() if stops[bisect_right(stops, low)] <= high}
    return {step for step in reached if step < WINDOW or step // WINDOW in kept}


def _interrupted(ends: Mapping[Peer, Mapping[int, float]], spans: Mapping[Peer, Sequence[Span]]) -> Iterator[int]:
    """Steps in which a peer did something else, too."""
    for peer, found in ends.items():
        apart = [s.start for s in spans[peer] if s.name in APART]
        if apart:
            for before, step in pairwise(sorted(found)):
                if any(found[before] <= at < found[step] for at in apart):
                    yield step


def _fetching(events: Sequence[Event], steps: Sequence[int]) -> float:
    waits = {e.fields["step"]: e.fields["seconds"] for e in events if e.kind == "data"}
    return sum(waits.get(step, 0.0) for step in steps) / len(steps)


def _simulated(folder: RunFolder) -> bool:
    with suppress(OSError, ValueError, KeyError, TypeError):
        return json.loads(folder.summary.read_text(encoding="utf-8"))["world"] in ("virtual", "timing")
    return folder.root.resolve().parent.name.endswith("-virtual")
