"""Each rank's time per step: computing, communicating, copying, loading data and idle."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from shoal.analysis.profiled.recording import Recording
from shoal.errors import UserError
from shoal.utils.intervals import Interval, common, length, union

LONGEST = 8
"""Operators or kernels that are listed."""
ORDER = "computing", "unknown", "talking", "copying", "data"
"""Overlapping activities count for the first of these. "talking" is communication."""
_HANDLER_NAME = re.compile(r"(.+)\.\d+\.pt\.trace\.json(?:\.gz)?")
"""How ``tensorboard_trace_handler`` names a file: by its worker and the time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Rank:
    """Mean seconds per step.

    Args:
        name: the rank's number if the trace has it, or else the name of the worker or of the file.
        steps: that were profiled; 0 if the loop marked none, in which case a whole trace counts as one step.
        spent: kind in `ORDER`, other than "unknown" → its seconds that no earlier kind overlaps.
        idle_s: without any activity: kernel launches, Python or waiting.
        longest: kernels, or operators without a GPU, with their seconds, longest first.
        unknown_s: in which a device was busy with events that Shoal cannot interpret.
        distributed: the trace has a rank's number or shows communication.
        recordings: the traces that were combined.
        notes: what the traces do not reveal.
    """

    name: str
    steps: int
    step_s: float
    spent: Mapping[str, float]
    idle_s: float
    longest: tuple[tuple[str, float], ...]
    gpu: bool
    unknown_s: float = 0.0
    distributed: bool = False
    recordings: int = 1
    notes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class _Totals:
    """The seconds of all steps in one trace. `worker` is None if neither the trace nor its file name gives it."""

    path: Path
    worker: str | None
    processes: frozenset[str]
    steps: frozenset[tuple[str, str]]
    seconds: float
    spent: Mapping[str, float]
    by_name: Mapping[str, float]
    gpu: bool
    distributed: bool
    notes: tuple[str, ...]


def read(path: Path) -> Rank:
    """The time breakdown of the trace at `path`.

    Raises:
        UserError: the file is not a trace, or contains no computation.
    """
    return read_ranks([path])[0]


def read_ranks(paths: Iterable[Path]) -> list[Rank]:
    """Like `read`, for several traces. Those of one worker, as a repeating profiler schedule writes them, are combined.

    Raises:
        UserError: as `read` does.
    """
    workers: list[list[_Totals]] = []
    unfinished: list[Path] = []
    for path in paths:
        recording = Recording(path)
        if len(recording.steps) == 1 and not recording.host and not recording.device:
            unfinished.append(path)  # the loop ended just as the profiler began another recording
            continue
        totals = _totals(path, recording)
        same = next((known for known in workers if all(_same_worker(totals, other) for other in known)), None)
        if same is None:
            workers.append([totals])
        else:
            same.append(totals)
    if unfinished and not workers:
        raise _nothing_computed(unfinished[0])
    ranks = [_mean(recordings) for recordings in workers]
    return sorted(ranks, key=lambda rank: rank.name.rjust(9) if rank.name.isdigit() else rank.name)


def _same_worker(a: _Totals, b: _Totals) -> bool:
    if a.worker is not None or b.worker is not None:
        return a.worker == b.worker
    # Ranks in containers may have equal process IDs, but they record the same steps.
    return a.processes == b.processes and bool(a.steps and b.steps) and a.steps.isdisjoint(b.steps)


def _nothing_computed(path: Path) -> UserError:
    return UserError("nothing was computed in it", file=str(path), hint="profile some steps of training")


def _totals(path: Path, recording: Recording) -> _Totals:
    gpu = bool(recording.device)
    host = {kind: each for kind, each in recording.host.items() if not (gpu and kind == "computing")}
    kinds = {kind: each.joined() for kind, each in {**host, **recording.device}.items()}
    everything = union(interval for each in kinds.values() for interval in each)
    if not everything:
        raise _nothing_computed(path)
    steps = recording.launches.on_device(recording.steps.values()) or [(everything[0][0], everything[-1][1])]
    spent, before = {}, list[Interval]()
    for kind in ORDER:
        both = union([*before, *common(kinds.get(kind, []), steps)])
        spent[kind], before = length(both) - length(before), both
    named = _HANDLER_NAME.fullmatch(path.name)
    return _Totals(
        path=path,
        worker=str(recording.rank) if recording.rank is not None else named[1] if named else None,
        processes=frozenset(recording.processes),
        steps=frozenset(recording.steps),
        seconds=length(steps),
        spent=spent,
        by_name=recording.kernels if gpu else recording.operators,
        gpu=gpu,
        distributed=recording.rank is not None or "talking" in kinds,
        notes=tuple(_notes(recording, communicates="talking" in kinds)),
    )


def _notes(recording: Recording, *, communicates: bool) -> Iterable[str]:
    if recording.unknown_categories:
        categories = ", ".join(sorted(recording.unknown_categories)[:3])
        yield f"Shoal cannot tell whether the device's events ({categories}) compute, communicate or copy"
    if recording.world_size > 1 and not communicates:
        yield (
            f"the job has {recording.world_size} ranks, but no communication was recognised: "
            "custom communication kernels count as computing"
        )
    if recording.launches.any_kernel and not recording.device:
        yield "kernels were launched but not recorded: the figures are the host's, not the device's"


def _mean(recordings: Sequence[_Totals]) -> Rank:
    count, first = sum(max(1, len(each.steps)) for each in recordings), recordings[0]
    step_s = sum(each.seconds for each in recordings) / count
    spent = {kind: sum(each.spent[kind] for each in recordings) / count for kind in ORDER}
    by_name = Counter[str]()
    for each in recordings:
        by_name.update(each.by_name)
    return Rank(
        name=first.worker or first.path.name,
        steps=sum(len(each.steps) for each in recordings),
        step_s=step_s,
        spent={kind: seconds for kind, seconds in spent.items() if kind != "unknown"},
        idle_s=max(0.0, step_s - sum(spent.values())),
        longest=tuple((name, seconds / count) for name, seconds in by_name.most_common(LONGEST)),
        gpu=any(each.gpu for each in recordings),
        unknown_s=spent["unknown"],
        distributed=any(each.distributed for each in recordings),
        recordings=len(recordings),
        notes=tuple(dict.fromkeys(note for each in recordings for note in each.notes)),
    )
