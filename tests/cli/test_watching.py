"""``shoal watch`` as a person types it."""

from __future__ import annotations

import json
import os
import signal
import sys
import urllib.request
from pathlib import Path

import pytest

import forks
from shoal.cli.main import main
from shoal.cli.watching import has_screen
from shoal.preparation.prepare import prepare

pytestmark = pytest.mark.system

JOB = """
name = "tiny"
[model]
args = { width = 8, layers = 1, heads = 1 }
[data]
source = "files"
files = ["text.txt"]
sequence = 16
[run]
threads = 1
"""


@pytest.fixture
def run(tmp_path: Path) -> Path:
    """A run of 10 steps that has ended."""
    (tmp_path / "text.txt").write_text("the quick brown fox jumps over the lazy dog. " * 60)
    (tmp_path / "job.toml").write_text(JOB)
    folder = prepare(tmp_path / "job.toml", workers=1, runs=tmp_path / "runs").folder
    steps = [{"at": n + 1.0, "kind": "step", "step": n, "loss": "0x1p+1", "weight": 1.0} for n in range(10)]
    folder.events("worker-0").write_text("".join(json.dumps(step) + "\n" for step in steps))
    folder.metrics.write_text(
        '{"kind":"step","step":10,"loss":2.0,"tokens_per_s":5.0,"sent_bytes":7,"received_bytes":7,"seconds":10.0}\n'
    )
    folder.summary.write_text(json.dumps({"status": "done", "step": 10, "world": "processes"}))
    return folder.root


def test_a_page_until_somebody_presses_ctrl_c(run: Path) -> None:
    environment = {name: value for name, value in os.environ.items() if "DISPLAY" not in name}
    program = forks.Program([sys.executable, "-m", "shoal", "watch", str(run), "--port", "0"], environment=environment)
    address = program.stdout.readline().split()[0]
    with urllib.request.urlopen(address, timeout=60) as page:
        assert "10 of " in page.read().decode()
    program.send_signal(signal.SIGINT)
    out, errors = program.communicate()
    assert program.returncode == 0 and not out and not errors.strip()


def test_json_for_scripts(run: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "nice", lambda more: 0)
    with pytest.raises(SystemExit) as ended:
        main(["watch", str(run.parent), "--json"])
    first, *_, last = map(json.loads, capsys.readouterr().out.splitlines())
    assert not ended.value.code
    assert (
        first["kind"] == "start"
        and first["first_step"] == 10
        and last
        == {
            "kind": "summary",
            "status": "done",
            "step": 10,
            "world": "processes",
        }
    )


def test_a_browser_is_opened_where_a_person_can_see_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", "linux")
    assert has_screen({"DISPLAY": ":0"}) and has_screen({"WAYLAND_DISPLAY": "wayland-0"})
    assert not has_screen({}) and not has_screen({"DISPLAY": ":10", "SSH_CONNECTION": "a 1 b 22"})
