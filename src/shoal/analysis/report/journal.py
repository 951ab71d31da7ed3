"""``reports.jsonl``: what a run's terminal was told in all its sessions, so that its pages can show the same.

The file only grows. A line has the fields of a `Report`, its ``kind``, and the Unix time ``at`` which it arrived. Three
further kinds frame a session: ``session`` begins it, ``closed`` follows the workers' exit, and ``summary`` has the
`TOTALS` of the ``summary.json`` that was then written. A session without that line was killed.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from shoal.processes.log_reader import Tail
from shoal.processes.logs import SESSION, objects
from shoal.roster.active_runs import is_going_on
from shoal.runtime.worker import Report, RunFolder
from shoal.utils.files import write_whole
from shoal.utils.text import to_json

CLOSED = "closed"
SUMMARY = "summary"
TOTALS = ("step", "steps", "seconds", "sent_bytes", "received_bytes")
ACTIVITY_EVERY_S = 2.0
"""Within one phase, activities are recorded at most this often."""
SUMMARY_S = 120.0
"""How long a launcher may take to write the summary after its workers have exited."""


def journal_path(folder: RunFolder) -> Path:
    return folder.root / "reports.jsonl"


class Journal:
    """Appends to a run's journal. A line that does not fit on the disk is left out, and the next one is tried."""

    def __init__(self, folder: RunFolder) -> None:
        self._folder = folder
        self._may_be_torn = True
        self._phase = ""
        self._activity_at = -math.inf

    def begin(self, *, resume: bool) -> None:
        """Begin a session, after the earlier ones if the run is resumed."""
        path = journal_path(self._folder)
        if not (resume and path.exists()):
            lines = reconstructed(self._folder) if resume else ()
            with suppress(OSError):
                write_whole(path, "".join(f"{to_json(line)}\n" for line in lines))
                self._may_be_torn = False
        self.write(SESSION, {})

    def __call__(self, report: Report) -> None:
        if report.kind == "activity":
            now = time.monotonic()
            if report.fields["phase"] == self._phase and now < self._activity_at + ACTIVITY_EVERY_S:
                return
            self._phase = report.fields["phase"]
            self._activity_at = now
        self.write(report.kind, report.fields)

    def write(self, kind: str, fields: Mapping[str, Any]) -> None:
        line = "\n" * self._may_be_torn + to_json({**fields, "kind": kind, "at": time.time()}) + "\n"
        self._may_be_torn = True
        with suppress(OSError):
            with journal_path(self._folder).open("ab") as file:
                file.write(line.encode())
            self._may_be_torn = False


def reconstructed(folder: RunFolder) -> Iterator[dict[str, Any]]:
    """The journal of a folder that has none, as far as its metrics and summary show it. The lines have no times."""
    last: Mapping[str, Any] = {"step": 0, "seconds": 0.0}
    with suppress(OSError, TypeError, KeyError):
        for line in objects(folder.metrics.read_bytes()):
            if line["kind"] == "step" and "seconds" in line:
                if line["seconds"] < last["seconds"]:  # each session has its own clock
                    yield {"kind": SESSION}
                last = line
            yield line
    with suppress(OSError, ValueError, TypeError, KeyError):
        summary = json.loads(folder.summary.read_bytes())
        if summary["step"] >= last["step"]:
            yield {"kind": SUMMARY} | {key: summary[key] for key in TOTALS if key in summary}


def is_running(folder: RunFolder) -> bool:
    """Whether the newest session is in progress. Commands such as `shoal chat` lock the folder too."""
    is_locked = is_going_on(folder.root)
    last = _last_line(folder)
    if last.get("kind") == CLOSED:
        return abs(time.time() - last.get("at", 0.0)) < SUMMARY_S
    return is_locked and last.get("kind") != SUMMARY


def current_summary(folder: RunFolder, summary: Mapping[str, Any], done: int) -> Mapping[str, Any]:
    """`summary`, or nothing if an earlier session wrote it. Without a journal, the steps that are `done` decide."""
    if journal_path(folder).exists():
        return summary if _last_line(folder).get("kind") == SUMMARY else {}
    return {} if summary.get("status") in ("done", "stopped") and summary.get("step", done) < done else summary


def _last_line(folder: RunFolder) -> Mapping[str, Any]:
    """Empty if it is too long to be one that frames a session."""
    lines, _ = Tail(journal_path(folder), most_bytes=1024).read()
    return lines[-1] if lines else {}
