from __future__ import annotations

import sys

import pytest

import forks
from api.launchers import forking
from shoal.api import sessions
from task_jobs import QUESTIONS, save_model, write_records


@pytest.fixture
def home(tmp_path, monkeypatch, capsys):
    """A working folder with a miniature model and its data."""
    monkeypatch.chdir(tmp_path)
    if sys.platform == "linux":
        monkeypatch.setattr(sessions, "subprocess", forking(forks.server))
    save_model(tmp_path / "model", "llama", num_hidden_layers=2)
    write_records(tmp_path / "fish.jsonl", QUESTIONS)
    capsys.readouterr()
    return tmp_path
