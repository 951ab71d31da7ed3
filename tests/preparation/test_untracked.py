"""Git adds nothing of what Shoal keeps in a project."""

import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

from shoal.api import rewards
from shoal.integrations import in_memory
from shoal.preparation.pretraining.tokenizers import trained_tokenizer
from shoal.roster.credentials import NetworkFolder
from shoal.runtime.loop.folder import RunFolder
from shoal.transport.peering.invitation import RunCredentials


@pytest.fixture
def runs(tmp_path: Path) -> Path:
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    (tmp_path / "notes.txt").write_text("mine")
    return tmp_path / "runs"


def added(project: Path) -> list[str]:
    subprocess.run(["git", "add", "."], cwd=project, check=True)
    return subprocess.check_output(["git", "ls-files"], cwd=project, text=True).split()


def test_the_secret_of_a_run_is_not_added(runs):
    NetworkFolder(RunFolder.fresh(runs, "club").root).make(RunCredentials.new())
    assert added(runs.parent) == ["notes.txt"]


def test_a_run_of_an_earlier_version_is_hidden_once_it_goes_on(runs):
    runs.mkdir()
    NetworkFolder(runs).make(RunCredentials.new())
    with RunFolder(runs).claimed():
        assert added(runs.parent) == ["notes.txt"]


def test_copied_records_and_a_tokenizer_that_was_trained_on_them_are_not_added(runs):
    (copy,) = in_memory.paths_of([{"text": "a patient's record"}], runs)
    tokenizer = trained_tokenizer(SimpleNamespace(sample=lambda _: ["a patient's record"]), 300, runs)
    assert Path(copy).is_file() and (tokenizer / "tokenizer.json").is_file()
    assert added(runs.parent) == ["notes.txt"]


def test_a_pickled_reward_function_is_not_added(runs, monkeypatch):
    monkeypatch.chdir(runs.parent)
    key = "the key of a judge"
    rewards.names_of(lambda completions: [key in text for text in completions])
    assert [*Path().glob("shoal_rewards_*/*.py")] and added(runs.parent) == ["notes.txt"]


def test_rules_that_the_user_has_changed_stay(runs):
    folder = RunFolder.fresh(runs, "job")
    (folder.root / ".gitignore").write_text("*\n!summary.json\n")
    folder.make().summary.write_text("{}")
    assert added(runs.parent) == ["notes.txt", "runs/job/1/summary.json"]
