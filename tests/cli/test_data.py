"""``shoal data``, and what every run reports about its data."""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import forks
import miniature
from cli.test_joining import Machine, machines

__all__ = ["machines"]
pytestmark = pytest.mark.filterwarnings("ignore::shoal.errors.Notice")
Shoal = Callable[..., Any]
RECORDS = [
    {"question": "One?", "answer": "1\n", "id": 7},
    {"question": None, "answer": "lost"},
    {"messages": [{"role": "User", "content": "\x1b[2J[red]⟦"}, {"role": "Assistant", "content": "a\nb"}]},
    {"question": "Long?", "answer": "x" * 99},
]
REPORT = [
    "kept        4 records (3 training, 1 held out)",
    'fields      "question", "answer", "messages"; median 26 tokens, longest 124',
    'ignored     field "id" in 1 record (train.jsonl, record 1)',
    "truncated   1 record: longer than data.sequence = 48 tokens (train.jsonl, record 4)",
    'dropped     1 record: "question" is missing or empty (train.jsonl, record 2)',
]


@pytest.fixture
def job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    Path("train.jsonl").write_text("".join(json.dumps(record) + "\n" for record in RECORDS))
    Path("check.csv").write_text("question,answer\nTwo?,2\n")
    Path("job.toml").write_text(
        "model.args = { width = 8, layers = 1, heads = 1 }\nbatch.size = 2\n"
        'data = { source = "records", files = ["train.jsonl"], validation = ["check.csv"], sequence = 48 }\n'
        "run = { epochs = 2.5, threads = 1, sample = 0, eval_batches = 1 }\n"
    )
    return Path("job.toml")


def test_the_report_and_samples_with_marks_and_escapes(shoal: Shoal, job: Path) -> None:
    first, cached = shoal("data", job, "-n", 2), shoal("data", job, "-n", 2)
    assert first == cached and (first.status, first.err) == (0, "")
    assert first.out.splitlines() == [
        *REPORT,
        "samples     3 training samples of 48 tokens, 1 held out",
        "run         4 steps of 2 samples, which is 2.67 epochs",
        "",
        "What is learned stands between ⟦ and ⟧.",
        "",
        "train.jsonl, record 1 (26 tokens, 3 learned)",
        *("  | user:", "  | One?", "  | ", "  | assistant:", "  | ⟦1", "  | \\x00⟧"),
        "",
        "train.jsonl, record 3 (35 tokens, 4 learned)",
        *("  | user:", "  | \\x1b[2J[red]\\u27e6", "  | ", "  | assistant:", "  | ⟦a", "  | b\\x00⟧"),
    ]


def test_held_out_samples_as_json_and_in_colour(shoal: Shoal, job: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    report = json.loads(shoal("data", job, "--held-out", "--json", "--set=run.steps=9").out)
    (sample,) = report["samples"]
    assert sample["title"] == "check.csv, record 1" and report["steps"] == 9
    assert sample["texts"]["text"] == [
        {"text": "user:\nTwo?\n\nassistant:\n", "learned": False},
        {"text": "2\0", "learned": True},
    ]
    assert report["data"]["ignored"] == {"id": {"count": 1, "file": "train.jsonl", "record": 1}}
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.delenv("NO_COLOR", raising=False)
    assert "\x1b[1;32m⟦2\\x00⟧\x1b[0m" in shoal("data", job, "--held-out").out


def test_a_dataset_without_examples_shows_its_tensors(shoal: Shoal, job: Path) -> None:
    Path("shown_rows.py").write_text("import torch\ndef rows(): return [(torch.ones(3), k) for k in range(20)]\n")
    ran = shoal("data", job, "-n", 1, '--set=data={source="shown_rows:rows"}')
    assert ran.out.endswith("sample 1\n  tensor 1\n  | float32 [3]\n  tensor 2\n  | int64 []\n")


@pytest.mark.system
@pytest.mark.parametrize("command", ["simulate", "train"])
def test_a_run_takes_its_epochs_and_reports_its_data(shoal: Shoal, job: Path, command: str) -> None:
    ran = shoal(command, job, "--workers=2")
    assert ran.status == 0 and "4 of 4 steps" in ran.out, ran.err
    assert all(" ".join(line.split()) in ran.out for line in REPORT)
    resumed = shoal(command, job, "--workers=2", "--json", "--resume", "--steps=5")
    assert resumed.status == 0, resumed.err
    summary = json.loads(resumed.out.splitlines()[-1])
    assert summary["step"] == 5
    assert summary["data"] == json.loads(shoal("data", job, "--json").out)["data"]


@pytest.mark.system
def test_a_host_takes_its_epochs_and_reports_its_data(
    shoal: Shoal, job: Path, machines: Callable[[str], Machine]
) -> None:
    pytest.importorskip("iroh", reason="needs shoal[open]")
    host = machines("host")
    for name in ("job.toml", "train.jsonl", "check.csv"):
        shutil.copy(name, host.home)
    hosting = host.start("host", job, "--json")
    out, err = hosting.communicate(240)
    assert hosting.returncode == 0 and 'data: dropped 1 record: "question" is missing' in err, err
    summary = json.loads(out.splitlines()[-1])
    assert (summary["step"], summary["data"]) == (4, json.loads(shoal("data", job, "--json").out)["data"])


@pytest.mark.system
def test_a_notice_is_printed_once_however_often_the_data_is_loaded(job: Path) -> None:
    model = f'--set=model={{pretrained="{miniature.write_job(job.resolve().parent / "small").parent / "model"}"}}'
    done = forks.run([sys.executable, "-m", "shoal", "simulate", str(job), model], cwd=Path.cwd(), timeout=240)
    assert done.returncode == 0 and done.stderr.count('shoal: data: ignored field "id"') == 1, done.stderr


@pytest.mark.system
def test_bytes_are_refused_for_a_model_with_another_vocabulary(shoal: Shoal, tmp_path: Path) -> None:
    job = miniature.write_job(tmp_path)
    config = json.loads((tmp_path / "model/config.json").read_text())
    (tmp_path / "model/config.json").write_text(json.dumps(config | {"vocab_size": 32000}))
    (tmp_path / "model/tokenizer.json").unlink()
    plain, advised = shoal("plan", job), shoal("plan", job, "--set=data.tokenizer=bytes")
    assert plain.status == 2 and "bytes" not in plain.err.replace(str(tmp_path), "")
    assert advised.status == 2 and "bytes mean nothing to a model that was trained with 32000 tokens" in advised.err
