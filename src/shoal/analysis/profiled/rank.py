"""One rank's time per step: computing, communicating, copying, loading data and idle."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from shoal.analysis.profiled.reading import events, rank_of
from shoal.errors import UserError
from shoal.utils.intervals import Interval, common, length, union

KEPT = 200_000
"""Intervals kept per kind of activity; beyond this, the closest neighbours are merged."""
LONGEST = 8
"""Operators or kernels that are listed."""
_STEP = re.compile(r"ProfilerStep\s*#?\s*(\d+)")
_TALKING = re.compile(r"nccl|rccl|gloo|c10d::|mpi:|record_param_comms|all_?reduce|all_?gather|reduce_?scatter", re.I)
_DATA = re.compile(r"enumerate\(DataLoader\)|DataLoader.*__next__")
_ON_GPU = {"kernel": "computing", "gpu_memcpy": "copying", "gpu_memset": "copying", "memcpy": "copying"}
ORDER = "computing", "talking", "copying", "data"
"""Overlapping activities count for the first of these. "talking" is communication."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Rank:
    """Mean seconds per step.

    Args:
        name: the rank's number if the trace has it, or else the file's name.
        steps: that were profiled; 0 if the loop marked none, in which case the whole trace counts as one step.
        spent: kind in `ORDER` → its seconds that no earlier kind overlaps.
        idle_s: without any activity: kernel launches, Python or waiting.
        longest: kernels, or operators without a GPU, with their seconds, longest first.
    """

    name: str
    steps: int
    step_s: float
    spent: Mapping[str, float]
    idle_s: float
    longest: tuple[tuple[str, float], ...]
    gpu: bool


class Activity:
    """Intervals of one kind, in bounded memory."""

    def __init__(self) -> None:
        self._kept: list[Interval] = []
        self._closest = 0.0

    def add(self, start: float, stop: float) -> None:
        self._kept.append((start, stop))
        if len(self._kept) >= 2 * KEPT:
            self._kept = self.joined()
            while len(self._kept) > KEPT:
                gaps = sorted(b[0] - a[1] for a, b in zip(self._kept, self._kept[1:], strict=False))
                self._closest = max(self._closest, gaps[len(gaps) // 2])
                self._kept = self.joined()

    def joined(self) -> list[Interval]:
        """Disjoint and in order."""
        out: list[Interval] = []
        for start, stop in union(self._kept):
            if out and start - out[-1][1] <= self._closest:
                out[-1] = (out[-1][0], stop)
            else:
                out.append((start, stop))
        return out


@dataclass(slots=True)
class _Seen:
    steps: dict[tuple[Any, str], Interval] = field(default_factory=dict)
    gpu: dict[str, Activity] = field(default_factory=lambda: defaultdict(Activity))
    cpu: dict[str, Activity] = field(default_factory=lambda: defaultdict(Activity))
    kernels: dict[str, float] = field(default_factory=lambda: defaultdict(float))
    operators: dict[str, float] = field(default_factory=lambda: defaultdict(float))
    open: dict[Any, list[tuple[str, float]]] = field(default_factory=lambda: defaultdict(list))

    def operator(self, thread: Any, name: str, start: float, stop: float) -> None:
        """Count an operator's time as its own and subtract it from its caller's. Operators come ordered by start."""
        callers = self.open[thread]
        while callers and callers[-1][1] <= start:
            callers.pop()
        if callers:
            self.operators[callers[-1][0]] -= stop - start
        self.operators[name] += stop - start
        callers.append((name, stop))


def read(path: Path) -> Rank:
    """The time breakdown of the trace at `path`.

    Raises:
        UserError: the file is not a trace, or contains no computation.
    """
    seen, rank = _seen(events(path)), rank_of(path)
    on_gpu = bool(seen.gpu)
    kinds = {**seen.cpu, **seen.gpu} if on_gpu else seen.cpu
    if on_gpu and "computing" not in seen.gpu:
        kinds.pop("computing", None)
    everything = union(pair for each in kinds.values() for pair in each.joined())
    if not everything:
        raise UserError("nothing was computed in it", file=str(path), hint="profile some steps of training")
    steps = union(seen.steps.values()) or [(everything[0][0], everything[-1][1])]
    count = max(1, len(seen.steps))
    spent, before = {}, list[Interval]()
    for kind in ORDER:
        mine = common(kinds[kind].joined(), steps) if kind in kinds else []
        both = union([*before, *mine])
        spent[kind] = (length(both) - length(before)) / count
        before = both
    names = sorted((seen.kernels if on_gpu else seen.operators).items(), key=lambda named: -named[1])
    return Rank(
        name=path.name if rank is None else str(rank),
        steps=len(seen.steps),
        step_s=length(steps) / count,
        spent=spent,
        idle_s=(length(steps) - length(before)) / count,
        longest=tuple((name, seconds / count) for name, seconds in names[:LONGEST]),
        gpu=on_gpu,
    )


def _seen(found: Iterable[Mapping[str, Any]]) -> _Seen:
    """Older profilers capitalise categories differently, and some omit them."""
    seen = _Seen()
    for event in found:
        name = str(event.get("name", ""))
        if event.get("ph") != "X":
            continue
        try:
            start = float(event["ts"]) / 1e6
            stop = start + float(event.get("dur", 0.0)) / 1e6
        except (KeyError, TypeError, ValueError):
            continue
        kind = str(event.get("cat", "")).lower()
        if (step := _STEP.search(name)) and not kind.startswith("gpu"):
            seen.steps[event.get("pid"), step[1]] = start, stop
        elif kind in _ON_GPU:
            doing = "talking" if _TALKING.search(name) else _ON_GPU[kind]
            seen.gpu[doing].add(start, stop)
            seen.kernels[name] += stop - start
        elif _DATA.search(name):
            seen.cpu["data"].add(start, stop)
        elif kind in ("cpu_op", "operator", "", "user_annotation"):
            if _TALKING.search(name):
                seen.cpu["talking"].add(start, stop)
            elif kind != "user_annotation":
                seen.cpu["computing"].add(start, stop)
                seen.operator(event.get("tid"), name, start, stop)
    return seen
