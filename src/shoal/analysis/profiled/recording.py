"""One trace's events, sorted by what the host and the device did."""

from __future__ import annotations

import re
from array import array
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path

import numpy as np

from shoal.analysis.profiled.reading import Timed, distributed_info, timed_events
from shoal.utils.intervals import Interval, union

KEPT = 200_000
"""Intervals kept per kind of activity; beyond this, the closest neighbours are merged."""
UNFINISHED = 0.5
"""A last step is unfinished if it stays below this fraction of every other step, in time and in operators."""
_STEP = re.compile(r"ProfilerStep\s*#?\s*(\d+)")
_DATA = re.compile(r"enumerate\(DataLoader\)|DataLoader.*__next__")
_COMMUNICATION = re.compile(
    r"[nrxh]ccl|oneccl|msccl|gloo|c10d::|mpi:|record_param_comms|nvshmem|rocshmem|userbuffers|cross_device_reduce"
    r"|all_?reduce|all_?gather|reduce_?scatter|all_?to_?all"
    r"|deep_?ep|\bep::|\bint(?:er|ra)node(?:_ll)?::",  # the dispatch and combine kernels of expert parallelism
    re.IGNORECASE,
)
_ON_DEVICE = {"kernel": "computing"} | dict.fromkeys(("gpu_memcpy", "gpu_memset", "memcpy", "memset"), "copying")
_ON_HOST = ("cpu_op", "operator", "", "user_annotation")
_NO_WORK = ("trace", "overhead", "python_function", "gpu_user_annotation", "cuda_sync", "cuda_profiler_range")
"""Categories of events that describe or enclose work."""
QUEUED_S = 1e-3
"""A kernel that starts this long after its launch has waited for earlier work."""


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
class _Unknown:
    """The events of one process in a category that has no known meaning."""

    activity: Activity = field(default_factory=Activity)
    seconds: dict[str, float] = field(default_factory=lambda: defaultdict(float))


class Launches:
    """Pairs work on the device with the runtime call that launched it, by the profiler's correlation ID.

    The host only queues kernels, and may be several steps ahead of them.
    """

    def __init__(self) -> None:
        self._calls = array("d")
        self._work = array("d")
        self.any_kernel = False
        """Whether the host launched a kernel."""

    def add_call(self, event: Timed) -> None:
        self.any_kernel = self.any_kernel or "Launch" in event.name
        _append(self._calls, event)

    def add_work(self, event: Timed) -> None:
        _append(self._work, event)

    def on_device(self, steps: Iterable[Interval]) -> list[Interval]:
        """The time that `steps`, given as the host saw them, took with their kernels; disjoint and in order.

        A step ends when the last work that it launched does. If the device was still busy with an unrecorded step, it
        begins with its first kernel.
        """
        launched, returned, started, stopped = self._pairs()
        intervals: list[Interval] = []
        for start, stop in sorted(steps):
            first, last = np.searchsorted(launched, (start, stop))
            follows_a_step = bool(intervals) and intervals[-1][1] >= start
            if first < last:
                earliest = first + started[first:last].argmin()
                if started[earliest] - returned[earliest] > QUEUED_S:
                    start = float(started[earliest])
                stop = max(stop, float(stopped[first:last].max()))
            start = intervals[-1][1] if follows_a_step else start
            intervals.append((start, max(start, stop)))
        return union(intervals)

    def _pairs(self) -> np.ndarray:
        """Four rows: the start and stop of a launch and of its work, ordered by launch."""
        calls, work = (np.frombuffer(each).reshape(-1, 3) for each in (self._calls, self._work))
        calls = calls[calls[:, 0].argsort(kind="stable")]
        work = work[np.isin(work[:, 0], calls[:, 0])]
        pairs = np.hstack((calls[np.searchsorted(calls[:, 0], work[:, 0]), 1:], work[:, 1:]))
        return pairs[pairs[:, 0].argsort()].T.copy()


def _append(rows: array[float], event: Timed) -> None:
    correlation = event.args.get("correlation")
    if isinstance(correlation, int) and 0 < correlation < 2**53:
        rows.extend((correlation, event.start, event.stop))


class Recording:
    """The contents of the trace at `path`.

    Raises:
        UserError: the file is not a trace.
    """

    def __init__(self, path: Path) -> None:
        self.steps: dict[tuple[str, str], Interval] = {}
        """(process, number) → the step's interval on the host."""
        self.host: dict[str, Activity] = defaultdict(Activity)
        self.device: dict[str, Activity] = defaultdict(Activity)
        self.operators: dict[str, float] = defaultdict(float)
        self.kernels: dict[str, float] = defaultdict(float)
        self.processes = set[str]()
        """Those of the host."""
        self.launches = Launches()
        self.unknown_categories = set[str]()
        self._unknown: dict[tuple[str, str], _Unknown] = defaultdict(_Unknown)
        self._callers: dict[str, list[tuple[str, float]]] = defaultdict(list)
        self._calls: dict[str, array[float]] = defaultdict(lambda: array("d"))
        """Process → the start of each of its operators and kernel launches."""
        for event in timed_events(path):
            self._add(event)
        for process in {process for process, _ in self.steps}:
            self._drop_unfinished_step(process)
        self._add_unknown_devices()
        self.rank, self.world_size = distributed_info(path)

    def _add(self, event: Timed) -> None:
        category = event.category
        name = event.name
        start = event.start
        stop = event.stop
        if category in _NO_WORK:
            return
        if (step := _STEP.search(name)) and category in _ON_HOST:
            self.steps[event.process, step[1]] = start, stop
        elif category in _ON_DEVICE:
            self.device["talking" if _communicates(name) else _ON_DEVICE[category]].add(start, stop)
            self.kernels[name] += event.seconds
            self.launches.add_work(event)
        elif category.endswith(("runtime", "driver")):
            self.launches.add_call(event)
            if "Launch" in name:
                self._calls[event.process].append(start)
        elif _DATA.search(name):
            self.host["data"].add(start, stop)
        elif category not in _ON_HOST:
            unknown = self._unknown[event.process, category]
            unknown.activity.add(start, stop)
            unknown.seconds[name] += event.seconds
            self.launches.add_work(event)
        elif _communicates(name):
            self.host["talking"].add(start, stop)
        elif category != "user_annotation":
            self._add_operator(event)

    def _add_operator(self, event: Timed) -> None:
        """Count an operator's time as its own and subtract it from its caller's. Operators come ordered by start."""
        self.processes.add(event.process)
        self._calls[event.process].append(event.start)
        self.host["computing"].add(event.start, event.stop)
        callers = self._callers[event.thread]
        seconds = event.seconds
        while callers and callers[-1][1] <= event.start:
            callers.pop()
        if callers:
            self.operators[callers[-1][0]] -= seconds
        self.operators[event.name] += seconds
        callers.append((event.name, event.stop))

    def _drop_unfinished_step(self, process: str) -> None:
        """Each ``profiler.step()`` begins a step, so a profiler that stops while active records one too many."""
        keys = sorted((key for key in self.steps if key[0] == process), key=self.steps.__getitem__)
        if len(keys) < 2:
            return
        intervals = np.array([self.steps[key] for key in keys])
        durations = np.diff(intervals).ravel()
        calls = np.diff(np.searchsorted(np.sort(self._calls[process]), intervals)).ravel()
        launches_recorded = self.launches.any_kernel or not self.device
        empty = launches_recorded and calls[-1] == 0 and calls[:-1].all()
        short = durations[-1] < UNFINISHED * durations[:-1].min() and calls[-1] <= UNFINISHED * calls[:-1].min()
        if empty or short:
            del self.steps[keys[-1]]

    def _add_unknown_devices(self) -> None:
        """The profiler shows each device as a process that runs no operators."""
        for (process, category), unknown in self._unknown.items():
            if self.processes and process not in self.processes:
                self.unknown_categories.add(category)
                for start, stop in unknown.activity.joined():
                    self.device["unknown"].add(start, stop)
                for name, seconds in unknown.seconds.items():
                    self.kernels[name] += seconds


@lru_cache(maxsize=4096)
def _communicates(name: str) -> bool:
    return bool(_COMMUNICATION.search(name))
