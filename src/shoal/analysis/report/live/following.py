"""A run as it grows: what its page would show, read again and again."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Literal

from shoal.analysis.report.measured import logs_of, reported
from shoal.analysis.report.page.content import Told, predicted, put_together
from shoal.analysis.report.page.steps import Steps
from shoal.runtime.launch.credentials import is_going_on
from shoal.runtime.launch.log_reader import Tail
from shoal.runtime.launch.logs import SESSION
from shoal.runtime.worker import RunFolder
from shoal.utils.trace import Event

MOST_SPANS = 24_000
"""That are looked at while a run goes on, of all its workers together."""

News = Literal["all", "steps", "nothing"]

LAST_WORDS = 10
"""A run that has ended without a summary was killed, if there is none after so many looks."""


class Follower:
    """What is known of the run in `folder`: `told`, which `look` renews.

    While the run goes on, only the newest spans are read, and figures that come from them are of the newest steps. Once
    it has ended all is read, and told as a report tells it.

    Raises:
        UserError: `folder` is not the folder of a run.
    """

    def __init__(self, folder: RunFolder) -> None:
        self.folder = folder
        self._begin()

    def look(self, *, closely: bool = False) -> News:
        """Read what is new; returns what of `told` is.

        Args:
            closely: at the spans, too. That takes longer.
        """
        going = is_going_on(self.folder.root)
        self._silent = 0 if going or not self.told.going else self._silent + 1
        if self._files != self._stamps() or self._silent > LAST_WORDS:
            self._begin()
            return "all"
        news = self._logs.refresh()
        if any(event.kind == SESSION for event in news):
            self._begin()
            return "all"
        news += self._reported()
        self._steps.add(news)
        if closely and (news or self._unseen):
            self._logs.forget()
            self._unseen, self.told = False, self._put_together()
            return "all"
        self._unseen |= bool(news)
        if news:
            held_out, sent = reported(self.folder)
            self.told = replace(self.told, held_out=held_out, sent_bytes=max(sent, self.told.sent_bytes))
        return "steps" if news else "nothing"

    def _begin(self) -> None:
        self._files, self._silent, self._unseen = self._stamps(), 0, False
        going = is_going_on(self.folder.root)
        self._logs = logs_of(self.folder, most_spans=MOST_SPANS if going else None)
        self._prediction = predicted(self._logs.prepared)
        self._steps, self._reports = Steps(), Tail(self.folder.metrics)
        for events in self._logs.events.values():
            self._steps.add(events)
        self._steps.add(self._reported())
        self._logs.forget()
        self.told = self._put_together()

    def _put_together(self) -> Told:
        return put_together(self._logs, self._steps, self._prediction)

    def _stamps(self) -> list[int]:
        """They change when the run is begun anew, and at its end."""
        return [_written(path) for path in (self.folder.job, self.folder.summary)]

    def _reported(self) -> Iterable[Event]:
        """What was reported of steps, of a run in virtual time, whose workers leave their logs at the end."""
        if any(self._logs.events.values()):
            return ()
        return [*_steps(self._reports.read()[0])]


def _steps(reports: Iterable[dict[str, object]]) -> Iterator[Event]:
    for told in reports:
        match told:
            case {"kind": "step", "step": int(step), "seconds": int() | float() as at, "loss": float(loss)}:
                yield Event("", "step", at, {"step": step - 1, "loss": loss.hex(), "weight": 1.0})
            case {"kind": "step", "step": int(step), "seconds": int() | float() as at}:
                yield Event("", "step", at, {"step": step - 1})


def _written(path: Path) -> int:
    with suppress(FileNotFoundError):
        return path.stat().st_mtime_ns
    return 0
