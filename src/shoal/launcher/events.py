"""What a launch emits. Notices are Python warnings, and errors are exceptions."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from shoal.utils import progress
from shoal.utils.progress import Tell

if TYPE_CHECKING:
    from shoal.analysis.report import Progress, Summary
    from shoal.analysis.report.samples import Preview
    from shoal.preparation.job_writing import Setting
    from shoal.runtime.worker import Report


@dataclass(frozen=True, slots=True)
class Phase:
    """The launcher's slow work before the workers start, such as planning. An empty `text` ends it."""

    text: str


@dataclass(frozen=True, slots=True)
class Advice:
    """A remark for a person, before the workers start."""

    text: str


@dataclass(frozen=True, slots=True)
class Prompt:
    """A request to type something into the terminal."""

    text: str


@dataclass(frozen=True, slots=True, kw_only=True)
class JobWritten:
    """The job that was chosen for a model and its data, or with `is_stored` that of the run which is resumed."""

    file: Path
    settings: Sequence[Setting]
    preview: Preview
    is_stored: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class AttemptBegan:
    """The workers are about to start. The launcher updates `progress` before it emits each `Reported`."""

    folder: Path
    progress: Progress


@dataclass(frozen=True, slots=True)
class Reported:
    """A report of the leading worker."""

    report: Report


@dataclass(frozen=True, slots=True)
class Note:
    """A line before or between the workers' reports, and its form for programs, if any. Any thread may emit it.

    Without `text` it is only for programs.
    """

    text: str
    data: Mapping[str, Any] | None = None


@dataclass(frozen=True, slots=True)
class AttemptEnded:
    """The workers have exited. `Replanned` or `Summarised` follows, unless the launch raises an error."""


@dataclass(frozen=True, slots=True)
class Replanned:
    """A GPU ran out of memory, and another attempt follows with a smaller plan."""

    text: str


@dataclass(frozen=True, slots=True)
class Problem:
    """Something failed that does not end the launch."""

    text: str


@dataclass(frozen=True, slots=True)
class Summarised:
    """The last event of a launch."""

    summary: Summary


Event = (
    Phase
    | Advice
    | Prompt
    | JobWritten
    | AttemptBegan
    | Reported
    | Note
    | AttemptEnded
    | Replanned
    | Problem
    | Summarised
)
Emit = Callable[[Event], None]


def json_of(event: Event) -> Mapping[str, Any] | None:
    """The line of ``--json`` for `event`, which is also a report of the Python API; None if it has none."""
    match event:
        case JobWritten(file=file, settings=settings, preview=preview):
            return {"kind": "job", "file": str(file), "settings": [*map(asdict, settings)], **preview.to_json()}
        case Reported(report) if report.kind != "activity":
            return {"kind": report.kind, **report.fields}
        case Note(data=data):
            return data
        case Replanned(text):
            return {"kind": "replanned", "text": text}
        case Summarised(summary):
            return {"kind": "summary", **asdict(summary)}
        case _:
            return None


@contextmanager
def phase(emit: Emit, title: str) -> Iterator[Tell]:
    """Emit a `Phase`, its progress and its end."""
    emit(Phase(title))
    try:
        with progress.followed(title, lambda text: emit(Phase(text))) as tell:
            yield tell
    finally:
        emit(Phase(""))
