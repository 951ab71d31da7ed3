"""Progress as lines, as JSON and as figures. The clock is handed in, so nothing here depends on time."""

from __future__ import annotations

import io
import json
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stdout
from pathlib import Path

import pytest
from rich.console import Console

from shoal.analysis.report import Live, Progress, display
from shoal.analysis.report.progress import JsonLines, Plain, json_line
from shoal.runtime.worker import Report

REPORTS = [
    Report(
        kind="start",
        fields={
            "peers": ["a", "b"],
            "steps": 40,
            "first_step": 0,
            "parameters": 1_034_240,
            "tokens_per_step": 4096,
            "baselines": {"bigram": 2.42, "unigram": 3.24},
        },
    ),
    Report(
        kind="step",
        fields={
            "step": 10,
            "loss": 3.25,
            "tokens_per_s": 12_345.0,
            "sent_bytes": 1_234_567,
            "received_bytes": 2_000_000,
            "seconds": 3.3,
        },
    ),
    Report(
        kind="eval",
        fields={
            "step": 10,
            "loss": 3.0,
            "consensus": 0.0125,
            "drift": 0.0041,
            "baselines": {"bigram": 2.42, "unigram": 3.24},
        },
    ),
    Report(kind="drifting", fields={"step": 10, "drift": 0.2, "text": "workers have drifted apart by 20%"}),
    Report(kind="checkpoint", fields={"step": 10, "path": "runs/job/1/checkpoints/step-00000010"}),
    Report(kind="stopping", fields={"step": 12}),
    Report(kind="sample", fields={"text": "def f():\n    return 1"}),
    Report(kind="done", fields={"step": 12, "seconds": 4.0, "loss": 2.9}),
]


def _ticking() -> Progress:
    times = iter(range(0, 1000, 10))
    return Progress(clock=lambda: float(next(times)))


def _play(shown: Plain | JsonLines | Live) -> None:
    with shown:
        for report in REPORTS:
            shown.progress(report)
            shown(report)


def test_plain_lines() -> None:
    out = io.StringIO()
    _play(Plain(_ticking(), Console(file=out, width=60)))
    assert out.getvalue().splitlines() == [
        "2 workers, 1,034,240 trainable parameters, 40 steps of 4,096 input tokens",
        "step 10/40  loss 3.2500  12.3k labelled tokens/s  sent 1.23 MB  received 2 MB",
        "step 10/40  held-out loss 3.0000  (unigram 3.2400, bigram 2.4200)  consensus distance 0.0125 (0.41%)",
        "step 10/40  workers have drifted apart by 20%",
        "step 10/40  checkpoint runs/job/1/checkpoints/step-00000010",
        "asked to stop: all workers have stopped after step 12",
    ]


def test_json_lines_are_valid_even_where_the_loss_is_not(capsys: pytest.CaptureFixture[str]) -> None:
    shown = JsonLines(_ticking())
    shown.note("not for scripts")
    _play(shown)
    shown(Report(kind="eval", fields={"step": 1, "loss": float("nan")}))
    lines = [json.loads(line, parse_constant=_refuse) for line in capsys.readouterr().out.splitlines()]
    assert [line["kind"] for line in lines] == [*(r.kind for r in REPORTS), "eval"]
    assert lines[1]["sent_bytes"] == 1_234_567 and lines[-1]["loss"] is None


@pytest.mark.system
def test_lines_of_several_threads_stay_whole(tmp_path: Path) -> None:
    """`shoal host --json` tells of its invitation while the run goes on."""
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with (tmp_path / "lines").open("w") as out, redirect_stdout(out), ThreadPoolExecutor(4) as threads:
            out.reconfigure(write_through=True)  # as with PYTHONUNBUFFERED
            list(threads.map(lambda n: json_line({"n": n}), range(4000)))
    finally:
        sys.setswitchinterval(before)
    assert sorted(json.loads(line)["n"] for line in (tmp_path / "lines").open()) == list(range(4000))


def test_live_display_keeps_what_matters_and_redraws_the_rest() -> None:
    out = io.StringIO()
    console = Console(file=out, width=100, force_terminal=True, color_system=None)
    shown = display(_ticking(), console=console)
    assert isinstance(shown, Live)
    _play(shown)
    text = out.getvalue()
    assert "held-out loss 3.0000" in text and "step 10/40  loss" not in text
    console.print(shown._render())
    assert "step 12/40" in out.getvalue() and "12.3k labelled tokens/s" in out.getvalue()


def test_time_left_counts_from_the_first_report_and_so_leaves_out_start_up() -> None:
    now = [0.0]
    progress = Progress(clock=lambda: now[0])
    assert progress.time_left is None
    progress(Report(kind="start", fields={**REPORTS[0].fields, "first_step": 30}))
    assert progress.time_left is None
    now[0] = 100.0
    progress(Report(kind="step", fields={**REPORTS[1].fields, "step": 32}))
    assert progress.time_left is None
    now[0] = 102.0
    progress(report := Report(kind="step", fields={**REPORTS[1].fields, "step": 34}))
    assert progress.time_left == 6.0
    out = io.StringIO()
    Plain(progress, Console(file=out))(report)
    assert out.getvalue().endswith("received 2 MB  6 s left\n")


def test_a_pretrained_model_is_compared_with_its_loss_before_training() -> None:
    out = io.StringIO()
    shown = Plain(_ticking(), Console(file=out))
    evals = [Report(kind="eval", fields={"step": step, "loss": loss}) for step, loss in ((0, 2.5), (10, 2.0))]
    for report in (REPORTS[0], *evals):
        shown.progress(report)
        shown(report)
    assert out.getvalue().splitlines()[1:] == [
        "step 0/40  held-out loss 2.5000",
        "step 10/40  held-out loss 2.0000  (2.5000 before training)",
    ]


def test_a_spare_counts_the_members_of_the_plan() -> None:
    progress = Progress()
    progress(Report(kind="plan", fields={"step": 0, "steps": 9, "layers": {"a": "", "b": ""}, "spares": ["c"]}))
    assert progress.peers == ("a", "b", "c")


def _refuse(constant: str) -> None:
    raise AssertionError(f"{constant} is not JSON")
