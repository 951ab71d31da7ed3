"""The files, programs and output that the manual shows are real."""

from __future__ import annotations

import json
import os
import re
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

import forks
from house.test_readme import SMALL_JOB
from shoal import cluster, job
from shoal.schedule import from_torch_csv, to_torch_csv
from shoal.simulation.lab.script import load_script
from shoal.utils import registry

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"


def blocks(page: str | Path, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```$", (DOCS / page).read_text(encoding="utf-8"), re.M | re.DOTALL)


def test_every_toml_snippet_is_a_valid_job_cluster_or_fault_script(tmp_path: Path) -> None:
    snippets = [snippet for page in DOCS.rglob("*.md") for snippet in blocks(page, "toml")]
    assert len(snippets) > 15
    for snippet in snippets:
        (file := tmp_path / "snippet.toml").write_text(snippet, encoding="utf-8")
        if "[[event]]" in snippet:
            load_script(file, ["oslo", "bern", "lima", "rented-1"])
        elif "device = [" in snippet:
            cluster.load(file)
        else:
            job.load(file)


def test_the_example_cluster_has_64_devices_on_four_islands() -> None:
    (text,) = blocks("reference/cluster.md", "toml")
    found = cluster.parse(text)
    assert [sum(found.island_of(peer) == n for peer in found.peers) for n in range(4)] == [16] * 4


def test_the_example_corpus_works() -> None:
    (code,) = blocks("reference/data.md", "python")
    made: dict[str, Any] = {}
    exec(code, made)
    corpus = made["Squares"](torch.arange(5.0), torch.arange(2.0))
    inputs, targets = corpus.train.batch([3, 1])
    assert (inputs.tolist(), targets.tolist()) == ([3.0, 1.0], [9.0, 1.0])
    assert (len(corpus.held_out), corpus.baselines(), corpus.digest()) == (2, {}, "10.0")


@pytest.mark.system
@pytest.mark.parametrize("subcommand", ["simulate", "train"])
def test_the_example_algorithm_is_found_beside_the_job_and_keeps_workers_equal(tmp_path: Path, subcommand: str) -> None:
    page = ROOT / "CONTRIBUTING.md"
    (code,) = blocks(page, "python")
    (command,) = re.findall(r"^    (shoal simulate .*)$", page.read_text(encoding="utf-8"), re.MULTILINE)
    folder = tmp_path / "my-job"
    folder.mkdir()
    (folder / "averaging.py").write_text(code, encoding="utf-8")
    (folder / "job.toml").write_text(SMALL_JOB, encoding="utf-8")
    (folder / "text.txt").write_text(code, encoding="utf-8")
    done = forks.run([sys.executable, "-m", *command.replace("simulate", subcommand).split(), "--json"], cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    summary = json.loads(done.stdout.splitlines()[-1])
    assert len(summary["digests"]) == 3
    assert len(set(summary["digests"].values())) == 1


def test_the_example_schedule_replays(capsys: pytest.CaptureFixture[str]) -> None:
    exec(blocks("reference/python.md", "python")[0], {})
    lines = capsys.readouterr().out.splitlines()
    assert [line[:7] for line in lines[1:]] == ["north 0", "      2", "south 1"]


def test_the_example_csv_is_what_is_written() -> None:
    (text,) = blocks("reference/python.md", "csv")
    actions = registry.strategy("schedule", "1f1b")(["a", "b"], 2)
    assert to_torch_csv(actions, ["a", "b"]).splitlines() == text.splitlines()
    assert from_torch_csv(text, ["a", "b"]).actions == actions


@pytest.mark.system
def test_the_example_plan_is_current() -> None:
    """SHOAL_WRITE_DOCS=1, which `make docs` sets, rewrites the listing instead of comparing it."""
    page = DOCS / "large-models.md"
    (shown,) = blocks(page, "text")
    program = [sys.executable, "-m", "shoal", "plan", "examples/pipeline/job.toml"]
    done = forks.run(program, cwd=ROOT, environment=os.environ | {"COLUMNS": "100"}, timeout=240)
    assert done.returncode == 0, done.stderr
    printed = done.stdout.strip() + "\n"
    if os.environ.get("SHOAL_WRITE_DOCS"):
        page.write_text(page.read_text(encoding="utf-8").replace(shown, printed), encoding="utf-8")
    else:
        assert shown == printed, "run make docs"
