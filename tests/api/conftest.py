from __future__ import annotations

import os
import subprocess
import sys
from types import SimpleNamespace

import pytest

import forks
from shoal.api import sessions
from task_jobs import QUESTIONS, save_model, write_records


def _forked(command, *, env, **_):
    """In place of `subprocess.Popen` for a launcher, which then need not import torch again."""
    errors, childs_errors = os.pipe()
    server = forks.server()
    assert server is not None
    with server:
        words = [sys.executable, "-m", forks.__name__, os.getcwd(), *command[1:]]
        process = server.fork(words, environment=env, stderr=childs_errors)
    os.close(childs_errors)
    assert process is not None
    return _Launcher(process, os.fdopen(errors, "rb", buffering=0))


class _Launcher:
    def __init__(self, process, stderr):
        self._process = process
        self.stderr = stderr

    def __getattr__(self, name):
        return getattr(self._process, name)


@pytest.fixture
def home(tmp_path, monkeypatch, capsys):
    """A working folder with a miniature model and its data. The tests of notebooks and friends start real launchers."""
    monkeypatch.chdir(tmp_path)
    if sys.platform == "linux":
        monkeypatch.setattr(sessions, "subprocess", SimpleNamespace(**vars(subprocess) | {"Popen": _forked}))
    save_model(tmp_path / "model", "llama", num_hidden_layers=2)
    write_records(tmp_path / "fish.jsonl", QUESTIONS)
    capsys.readouterr()
    return tmp_path
