"""What the summary and the progress display say about the members of an elastic run."""

from __future__ import annotations

import errno
import io
import json
import os
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from analysis.report.test_summary import _outcome, _progress
from shoal.analysis.report import Metrics, Summary, metrics, summarize
from shoal.analysis.report.next_commands import Commands
from shoal.analysis.report.progress import Live
from shoal.processes.processes import Ending
from shoal.runtime.worker import Report, RunFolder


def summary_of(folder: Path, exit_status: int = 0, command: str | Commands = "shoal join", **fields: Any) -> Summary:
    return summarize(
        _progress(checkpoint="checkpoints/step-00000900"),
        name="job",
        folder=RunFolder(folder),
        world="joined",
        outcomes={"a": replace(_outcome("a"), **fields)},
        exit_status=exit_status,
        command=command,
    )


def test_summary_has_the_rounds_of_each_site_and_names_missing_members(tmp_path: Path) -> None:
    summary = summary_of(tmp_path, rounds=45, member_rounds={"a": 45, "bob": 11}, missing=("bob",))
    text = "\n".join(summary.lines())
    assert "rounds      a    took part in 45 of 45 rounds\n            bob  took part in 11 of 45 rounds" in text
    assert "missing     bob may not have the final model" in text and f"shoal join {tmp_path} --serve" in text
    summary.write(RunFolder(tmp_path))
    stored = json.loads((tmp_path / "summary.json").read_text())
    assert (stored["rounds"], stored["member_rounds"], stored["missing"]) == (45, {"a": 45, "bob": 11}, ["bob"])


def test_finished_run_is_done_when_a_signal_ends_its_serving(tmp_path: Path) -> None:
    assert summary_of(tmp_path, 130).status == "done"
    assert summary_of(tmp_path, 130, stopped=True).status == "stopped"


def test_live_display_shows_a_wait_until_the_next_step() -> None:
    progress, console = _progress(step=10), Console(file=io.StringIO(), width=120)

    def screen() -> str:
        with console.capture() as captured:
            console.print(Live(progress, console)._render())
        return captured.get()

    progress(Report(kind="waiting", fields={"step": 10, "steps": 900, "text": "waiting for bob"}))
    assert progress.activity == "waiting for bob" and "waiting for bob" in screen()
    figures = {"loss": 2.0, "tokens_per_s": 1.0, "sent_bytes": 1, "received_bytes": 1, "seconds": 11.0}
    progress(Report(kind="step", fields={"step": 20, **figures}))
    assert progress.activity.startswith("training") and "waiting" not in screen()


def test_metrics_that_cannot_be_written_do_not_end_the_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*arguments: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    (tmp_path / "metrics.jsonl").write_text(earlier := '{"kind": "step", "step": 5}\n')
    monkeypatch.setattr(metrics, "write_whole", full)
    with Metrics(RunFolder(tmp_path), resume=True) as log:
        log(Report(kind="start", fields={"first_step": 5}))
        log(Report(kind="step", fields={"step": 10}))
    assert (tmp_path / "metrics.jsonl").read_text() == earlier


@pytest.mark.parametrize("is_host", [True, False])
def test_only_a_host_that_leaves_others_in_the_run_is_told_how_to_stop_them(tmp_path: Path, is_host: bool) -> None:
    commands = Commands(start="shoal join", is_host=is_host)
    left = summary_of(tmp_path, 130, commands, stopped=True, goes_on=True)
    assert (f"            to stop them too: shoal end {tmp_path}" in left.lines()) == is_host
    assert left.next == (f"shoal join {tmp_path}",)
    assert not summary_of(tmp_path, 130, commands, stopped=True).end_command
    assert "ended       by b, for all members" in summary_of(tmp_path, 143, stopped=True, ended_by="b").lines()


def test_a_member_that_a_finished_run_has_left_out_is_done_and_has_no_result(tmp_path: Path) -> None:
    outcome = replace(_outcome("a"), stopped=True, left_out=True)
    assert Ending(outcomes={"a": outcome}).exit_status == 0
    summary = summary_of(tmp_path, stopped=True, left_out=True)
    assert (summary.status, summary.checkpoint, summary.next) == ("done", None, ())
    assert any(line.startswith("model       not sent here") for line in summary.lines())


def test_the_shares_are_those_of_the_final_model(tmp_path: Path) -> None:
    assert summary_of(tmp_path, work={"a": 1.0, "b": 3.0}).work_shares == {"a": 0.25, "b": 0.75}
