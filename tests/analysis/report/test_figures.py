"""A figure means the same in the progress lines and in the summary."""

import io

import pytest
from rich.console import Console

from shoal.analysis.report import Progress, display, summarize
from shoal.runtime.worker import Report, RunFolder

START = {"peers": ["a", "b"], "steps": 1, "first_step": 0, "parameters": 9, "samples_per_step": 8}
STEP = {"step": 1, "loss": 1.0, "targets": 8, "tokens_per_s": 4.0, "seconds": 2.0}
TRAFFIC = {"sent_bytes": 130e6, "received_bytes": 130e6, "local_sent_bytes": 65e6, "local_received_bytes": 64e6}


@pytest.mark.parametrize(("task", "tokens", "unit"), [("causal-lm", 800, "labelled token"), ("custom", 8, "sample")])
def test_steps_and_the_summary_count_alike(tmp_path, task, tokens, unit):
    progress = Progress()
    log = io.StringIO()
    show = display(progress, console=Console(file=log))
    for kind, fields in (("start", START | {"task": task, "tokens_per_step": tokens}), ("step", STEP | TRAFFIC)):
        progress(report := Report(kind=kind, fields=fields))
        show(report)
    summary = summarize(progress, name="job", folder=RunFolder(tmp_path), world="open", outcomes={}, command="shoal")
    for text in (log.getvalue(), "\n".join(summary.lines())):
        assert f"4 {unit}s/s" in text
        assert "65 MB" in text
        assert ("token" in text.replace(str(tmp_path), "")) == (task == "causal-lm")


def test_a_wait_for_another_stage_is_shown_only_in_an_unusually_long_step():
    now = 0.0
    progress = Progress(clock=lambda: now, started=0.0, steps=12, cause="waiting for b, which is computing")
    progress(Report(kind="activity", fields={"phase": "training", "step": 0}))
    now = 16.0
    progress(Report(kind="activity", fields={"phase": "training", "step": 1, "began_at": 16.0}))
    now = 35.0
    assert progress.activity == "training: step 2 of 12"
    now = 50.0
    assert progress.activity == progress.cause


def test_the_first_step_has_its_own_time_although_its_reports_are_read_at_once():
    progress = Progress(clock=lambda: 0.0, started=0.0, steps=12)
    progress(Report(kind="activity", fields={"phase": "training", "step": 0, "began_at": 100.0}))
    progress(Report(kind="activity", fields={"phase": "training", "step": 1, "began_at": 102.5}))
    assert progress.first_step_s == 2.5
