"""The summary of a run: golden texts, without anything that depends on the machine."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from shoal.analysis.report import Progress, Summary, summarize
from shoal.analysis.report.summary import verdict
from shoal.processes.messages import Failure
from shoal.runtime.worker import Outcome, Report, RunFolder

BASELINES = {"bigram": 2.42, "unigram": 3.24}


def _progress(*, first_step: int = 0, step: int = 900, checkpoint: str | None = None) -> Progress:
    progress = Progress(clock=lambda: 0.0)
    progress(
        Report(
            kind="start",
            fields={
                "peers": ["a", "b"],
                "steps": 900,
                "first_step": first_step,
                "parameters": 10,
                "tokens_per_step": 4096,
                "baselines": BASELINES,
            },
        )
    )
    figures = {"tokens_per_s": 1.0, "sent_bytes": 1, "received_bytes": 1, "seconds": 10.0}
    progress(Report(kind="step", fields={"step": step, "loss": 2.1, **figures}))
    if checkpoint:
        progress(Report(kind="checkpoint", fields={"step": step, "path": checkpoint}))
    return progress


def _outcome(peer: str, *, step: int = 900, stopped: bool = False) -> Outcome:
    return Outcome(
        peer=peer,
        step=step,
        stopped=stopped,
        train_loss=2.5,  # of this worker's samples alone
        eval_loss=2.18,
        digest="d" + peer,
        seconds=243.0,
        sent_bytes=60_000_000,
        received_bytes=60_000_000,
        checkpoint=f"runs/job/1/checkpoints/step-{step:08}",
    )


def _summary(progress: Progress, *outcomes: Outcome, status: int = 0, failures: tuple[Failure, ...] = ()) -> Summary:
    return summarize(
        progress,
        name="job",
        folder=RunFolder(Path("runs/job/1")),
        world="processes",
        outcomes={o.peer: o for o in outcomes},
        failures=failures,
        exit_status=status,
        command="shoal train job.toml",
    )


def test_summary_of_a_whole_run() -> None:
    progress = _progress()
    progress(Report(kind="sample", fields={"text": "def f(x):\n    return x"}))
    assert _summary(progress, _outcome("a"), _outcome("b")).lines() == [
        "done        900 of 900 steps in 4:03, 2 workers",
        "loss        held-out 2.1800, training 2.1000 nats per token",
        "            below the corpus's baselines: unigram 3.2400, bigram 2.4200",
        "speed       15.2k input tokens/s including start-up, 120 MB sent, 120 MB received",
        "checkpoint  runs/job/1/checkpoints/step-00000900",
        "timeline    runs/job/1/timeline.json (open it at ui.perfetto.dev)",
        "metrics     runs/job/1/metrics.jsonl",
        "sample",
        "            | def f(x):",
        "            |     return x",
        "next        shoal train job.toml --resume --steps 1800",
        "            shoal replay runs/job/1",
    ]


def test_sample_cannot_do_anything_to_the_terminal() -> None:
    progress = _progress()
    progress(Report(kind="sample", fields={"text": "\x1b[2Ja\rb\tc\x0bd"}))
    lines = _summary(progress, _outcome("a")).lines()
    assert "            | \N{REPLACEMENT CHARACTER}[2Ja\N{REPLACEMENT CHARACTER}b" in "\n".join(lines)
    assert all(line.isprintable() for line in lines)


def test_summary_of_a_stopped_run_says_how_to_go_on() -> None:
    """Ctrl-C ends with 130 and says where the last checkpoint is."""
    ends = [_outcome(peer, step=120, stopped=True) for peer in "ab"]
    summary = _summary(_progress(step=100), *ends, status=130)
    lines = summary.lines()
    assert summary.status == "stopped" and lines[0] == "stopped     120 of 900 steps in 4:03, 2 workers"
    at = lines.index("checkpoint  runs/job/1/checkpoints/step-00000120")
    assert lines[at + 1] == "            --resume goes on from there: 120 of 900 steps are done"
    assert lines[-2:] == ["next        shoal train job.toml --resume", "            shoal replay runs/job/1"]


@pytest.mark.parametrize(
    ("world", "status", "there", "then"),
    [
        ("open", 130, "a", ("shoal host job.toml --resume",)),
        ("open", 130, "ab", ("shoal join runs/job/1",)),
        ("open", 0, "ab", ("shoal export runs/job/1", "shoal host job.toml --resume --steps 1800")),
        ("joined", 130, "a", ("shoal join runs/job/1",)),
        ("joined", 0, "ab", ("shoal export runs/job/1",)),
    ],
)
def test_an_open_run_goes_on_where_its_members_are(world: Any, status: int, there: str, then: tuple[str, ...]) -> None:
    progress = _progress()
    progress.peers = tuple(there)
    about = {"name": "job", "folder": RunFolder(Path("runs/job/1")), "command": "shoal host job.toml"}
    ends = {"a": _outcome("a", step=450 if status else 900, stopped=status != 0)}
    assert summarize(progress, world=world, outcomes=ends, exit_status=status, **about).next == then


def test_a_run_that_is_stopped_after_its_last_step_is_not_resumed_without_more_steps() -> None:
    summary = _summary(_progress(), _outcome("a", stopped=True), status=130)
    assert summary.next[0] == "shoal train job.toml --resume --steps 1800"


def test_summary_of_a_failed_run_names_the_cause_first() -> None:
    failures = (
        Failure(peer="b", text="killed by signal 9 (SIGKILL) after step 12", code="died", exit_status=3),
        Failure(
            peer="a", text="peer 'b' at step 13: connection closed", code="peer-lost", exit_status=3, lost="b", step=13
        ),
    )
    summary = _summary(_progress(step=12), status=3, failures=failures)
    assert summary.status == "failed" and summary.checkpoint is None
    assert summary.lines()[0] == "failed      12 of 900 steps in 10 s, 2 workers"
    assert summary.complaints() == [
        "b: killed by signal 9 (SIGKILL) after step 12",
        "a: peer 'b' at step 13: connection closed",
    ]
    assert summary.next == ("shoal replay runs/job/1",)


def test_workers_that_say_the_same_are_one_line() -> None:
    failures = tuple(Failure(peer=peer, text="no such file", code="user", exit_status=2) for peer in "ab")
    summary = _summary(Progress(), status=2, failures=failures)
    assert summary.lines()[0] == "failed      before the first step, 2 workers"
    assert summary.complaints() == ["a, b: no such file"]


def test_summary_of_a_run_that_workers_left_says_what_became_of_their_samples() -> None:
    progress = _progress()
    change = {"step": 500, "peers": ["a", "b", "c"], "came": ["c"], "left": [], "again": 1200, "twice": 0}
    progress(Report(kind="members", fields=change))
    summary = _summary(progress, replace(_outcome("a"), again=1230, twice=48), _outcome("b"))
    assert summary.lines()[0] == "done        900 of 900 steps in 4:03, 3 workers"
    samples = "samples     1,230 drawn again after a failure, 48 trained twice during a network partition"
    assert samples in summary.lines()
    assert not any(line.startswith("samples") for line in _summary(_progress(), _outcome("a")).lines())


def test_figures_count_from_the_resumed_step() -> None:
    summary = _summary(_progress(first_step=600), _outcome("a"), _outcome("b"))
    assert summary.tokens_per_s == 300 * 4096 / 243.0


def test_summary_file_is_valid_json(tmp_path: Path) -> None:
    summary = _summary(_progress(), _outcome("a"))
    summary.write(RunFolder(tmp_path))
    read = json.loads((tmp_path / "summary.json").read_text())
    assert read["held_out_loss"] == 2.18 and read["digests"] == {"a": "da"} and read["baselines"] == BASELINES
    assert [path.name for path in tmp_path.iterdir()] == ["summary.json"]


@pytest.mark.parametrize(
    ("loss", "said"),
    [
        (3.5, "not yet below the corpus's baselines: unigram 3.2400, bigram 2.4200"),
        (3.0, "below the corpus's baseline: unigram 3.2400; not yet below the corpus's baseline: bigram 2.4200"),
        (2.3, "below the corpus's baselines: unigram 3.2400, bigram 2.4200"),
        (None, ""),
    ],
)
def test_verdict_in_plain_words(loss: float | None, said: str) -> None:
    assert verdict(loss, BASELINES) == said


def test_verdict_without_baselines_is_empty() -> None:
    assert verdict(1.0, {}) == "" and verdict(float("nan"), BASELINES).startswith("not yet below")


def test_the_loss_before_training_is_not_also_given_as_the_result_of_a_stopped_run() -> None:
    progress = _progress(step=12)
    progress(Report(kind="eval", fields={"step": 0, "loss": 2.18, "accuracy": 0.5}))
    summary = _summary(progress, _outcome("a", step=12, stopped=True), status=130)
    assert (summary.held_out_before, summary.held_out_loss, summary.held_out_accuracy) == (2.18, None, None)


def test_a_resumed_pretrained_model_has_its_loss_before_and_no_baseline(tmp_path: Path) -> None:
    folder, progress = RunFolder(tmp_path), _progress(first_step=600)
    folder.metrics.write_text('{"kind": "eval", "step": 0, "loss": 2.3}\n')
    progress.peers = ("a",)
    summary = summarize(progress, name="job", folder=folder, world="lab", outcomes={"a": _outcome("a")}, command="")
    assert summary.verdict == "" and summary.lines()[:3] == [
        "done        900 of 900 steps in 4:03, 1 worker",
        "loss        held-out 2.1800, training 2.1000 nats per token",
        "            held-out 2.3000 before training, 2.1800 after",
    ]


@pytest.mark.parametrize(("sample", "before"), [("2 + 2 = 4", "2 + 2 = 5"), ("3 + 3 = 6", None)])
def test_a_resumed_run_keeps_its_sample_from_before_training_if_the_prompt_is_the_same(
    tmp_path: Path, sample: str, before: str | None
) -> None:
    folder = RunFolder(tmp_path)
    first = _progress(step=300)
    first(Report(kind="sample", fields={"step": 0, "prompt": "2 + 2 =", "text": "2 + 2 = 5"}))
    last = _progress(first_step=600)
    last(Report(kind="sample", fields={"step": 900, "text": sample}))
    for progress in (first, _progress(first_step=300, step=600), last):
        summary = summarize(progress, name="job", folder=folder, world="lab", outcomes={}, command="")
        summary.write(folder)
    assert summary.sample_before == before
    assert ("before" in summary.lines()) == (before is not None)
