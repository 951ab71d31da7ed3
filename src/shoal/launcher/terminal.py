"""Prints the events of a launch: live on a terminal, as lines in a log, or as JSON lines."""

from __future__ import annotations

from contextlib import ExitStack
from typing import TYPE_CHECKING, assert_never

from shoal.launcher import events
from shoal.utils.progress import Tell
from shoal.utils.terminal import echo
from shoal.utils.waiting import LOADING, Heartbeat, Silence, starting, waiting

if TYPE_CHECKING:
    from shoal.analysis.report import Display, Progress, Summary
    from shoal.runtime.worker import Report


class Terminal(ExitStack):
    """An `Emit` that prints. It restores the terminal when its context ends.

    Args:
        shows_steps: False if the caller draws the progress of the steps itself.
    """

    def __init__(self, *, as_json: bool = False, shows_steps: bool = True) -> None:
        super().__init__()
        self._as_json = as_json
        self._shows_steps = shows_steps
        self._silence = Silence()
        self._tell: Tell | None = None
        self._display: Display | None = None
        self._heartbeat: Heartbeat | None = None

    def __call__(self, event: events.Event) -> None:
        match event:
            case events.Prompt(text):
                echo(text, err=True)
            case events.Problem(text):
                _complain(text)
            case events.Summarised(summary):
                for line in summary.complaints():
                    _complain(line)
            case _:
                pass
        if not self._as_json:
            self._show(event)
        elif (line := events.json_of(event)) is not None:
            from shoal.analysis.report.progress import json_line

            json_line(line)

    def _show(self, event: events.Event) -> None:
        match event:
            case events.Phase(text):
                self._show_phase(text)
            case events.Advice(text):
                echo(text, err=True)
            case events.JobWritten():
                self._show_job(event)
            case events.AttemptBegan(progress=progress):
                self._open_display(progress)
            case events.Reported(report):
                self._show_report(report)
            case events.Note(text):
                self._show_note(text)
            case events.AttemptEnded():
                self.close()
            case events.Replanned(text):
                _complain(text)
            case events.Summarised(summary):
                _show_summary(summary)
            case events.Prompt() | events.Problem():
                pass
            case _:
                assert_never(event)

    def _show_phase(self, text: str) -> None:
        if not text:
            self._tell = None
            self.close()
        elif text == LOADING:
            self.enter_context(starting(silent=False, silence=self._silence))
        elif self._tell is None:
            self._tell = self.enter_context(waiting(text, silent=False, silence=self._silence))
        else:
            self._tell(0, 0, text)

    def _show_job(self, job: events.JobWritten) -> None:
        from shoal.preparation.job_writing import describe

        if job.is_stored:
            echo(f"resuming {job.file.parent}, with the settings in its {job.file.name}")
        else:
            echo("\n".join(describe(job.settings, job.file)))
            job.preview.show()
        self._silence = Silence()

    def _open_display(self, progress: Progress) -> None:
        from shoal.analysis.report import Live, display

        self._display = self.enter_context(display(progress))
        self._heartbeat = None
        if self._shows_steps and not isinstance(self._display, Live):  # a live display has its own animation
            self._heartbeat = self.enter_context(Heartbeat(lambda: progress.activity, self._display.note))

    def _show_report(self, report: Report) -> None:
        from shoal.analysis.report.progress import UNPRINTED

        assert self._display is not None
        if report.kind == "activity" or (report.kind == "step" and not self._shows_steps):
            return
        self._display(report)
        if self._heartbeat is not None and report.kind not in UNPRINTED:
            self._heartbeat.reset()

    def _show_note(self, text: str) -> None:
        if not text:
            return
        if self._display is None:
            echo(text)
            return
        self._display.note(text)
        if self._heartbeat is not None:
            self._heartbeat.postpone()


def _show_summary(summary: Summary) -> None:
    echo("\n".join(summary.lines()))


def _complain(text: str) -> None:
    echo(f"shoal: {text}", err=True)
