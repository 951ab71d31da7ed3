"""Each tracker's real library gets a run's settings and metrics, and no tracker can stop a run."""

import json
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from offline import offline, unavailable
from shoal.analysis.report.metrics import reported
from shoal.analysis.trackers import tracker
from shoal.errors import Diverged
from shoal.launcher.internal import running
from shoal.runtime.worker import RunFolder

pytestmark = pytest.mark.system
RUN = Path("runs/tiny-virtual/1")
LIBRARIES = Path(sys.prefix, "trackers")
READERS = {
    "wandb": """
from pathlib import Path
from wandb.proto.wandb_internal_pb2 import Record
def records(log):  # LevelDB's log format, after a header of seven bytes
    data, at = b"", 7
    while at + 7 <= len(log):
        stop = at + 7 + int.from_bytes(log[at + 4 : at + 6], "little")
        data += log[at + 7 : stop]
        if log[at + 6] in (1, 4):
            yield Record.FromString(data)
            data = b""
        at = stop if -stop % 32768 >= 7 else stop + -stop % 32768
files = sorted(Path().glob("runs/*/1/wandb/offline-run-*/*.wandb"))
runs = {file.name for file in files}
for file in files:
    for record in records(file.read_bytes()):
        row = {item.key or item.nested_key[0]: json.loads(item.value_json) for item in record.history.item}
        for name in row.keys() & losses.keys():
            losses[name][row["step"]] = row[name]
        settings |= {item.key: json.loads(item.value_json) for item in record.config.update if item.key}
        if record.HasField("exit"):
            settings["status"] = record.exit.exit_code
        assert not record.environment.root and not record.environment.args
""",
    "trackio": """
from trackio.sqlite_storage import SQLiteStorage
runs = SQLiteStorage.get_runs("tiny")
for row in SQLiteStorage.get_logs("tiny", runs[0]):
    for name in row.keys() & losses.keys():
        losses[name][row["step"]] = row[name]
settings = SQLiteStorage.get_run_config("tiny", runs[0])
""",
    "mlflow": """
import sqlite3  # importing mlflow takes seconds
store = sqlite3.connect("mlflow.db")
runs = store.execute(
    "select run_uuid, status from runs join experiments using (experiment_id) where experiments.name = 'tiny'"
).fetchall()
run, status = runs[0]
for name in losses:
    losses[name] = dict(store.execute("select step, value from metrics where run_uuid = ? and key = ?", (run, name)))
settings = dict(store.execute("select key, value from params where run_uuid = ?", (run,))) | {"status": status}
""",
}


@pytest.fixture(autouse=True)
def local_stores(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("TRACKIO_DIR", str(tmp_path / "trackio"))
    monkeypatch.setenv("MLFLOW_TRACKING_URI", f"sqlite:///{tmp_path}/mlflow.db")
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    with offline() as inside:
        if not inside:
            unavailable("needs a network namespace of its own")
        yield


def simulate(shoal, job, name, *more):
    return shoal("simulate", job, "--workers", 1, "--set", f"run.tracker={name}", "--set", "run.sample=0", *more)


def read_back(name):
    start = 'import json\nlosses = {"train/loss": {}, "held-out/loss": {}}\nsettings = {}\n'
    program = f"{start}{READERS[name]}\nprint(json.dumps([len(runs), losses, settings], default=str))"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


@pytest.mark.parametrize("name", READERS)
def test_a_run_and_its_resumption_are_one_run_of_the_tracker(shoal, tiny_job, tmp_path, monkeypatch, name):
    if not LIBRARIES.is_dir():
        unavailable("needs the libraries that make test-system installs")
    monkeypatch.setattr(sys, "path", [*sys.path, str(LIBRARIES)])
    monkeypatch.setenv("PYTHONPATH", str(LIBRARIES), prepend=os.pathsep)
    monkeypatch.setattr(tracker, "CLOSE_S", 200.0)
    rehearse = running.rehearse
    for more, status in (((), 0), (("--resume", "--steps", 10), Diverged.exit_status)):
        if status:
            monkeypatch.setattr(running, "rehearse", lambda *a, **k: replace(rehearse(*a, **k), error=Diverged("NaN")))
        ran = simulate(shoal, tiny_job, name, *more)
        assert ran.status == status and f"\n{name}: " in ran.out, ran.err
        assert "has failed" not in ran.out, (RUN / "logs" / "tracker.log").read_text()
    count, losses, settings = read_back(name)
    metrics = reported(RunFolder(RUN))
    assert count == 1 and [*metrics.training] == [2, 4, 6, 8, 10]
    for series, wanted in (("train/loss", metrics.training), ("held-out/loss", metrics.held_out)):
        assert {int(step): loss for step, loss in losses[series].items()} == pytest.approx(wanted)
    assert settings.get("status") == {"wandb": Diverged.exit_status, "mlflow": "FAILED"}.get(name)
    assert int(settings["batch.size"]) == 4 and "text.txt" not in str(settings) and str(tmp_path) not in str(settings)


@pytest.mark.parametrize(
    ("library", "message"),
    [
        ("raise RuntimeError('no account')", "trackio: RuntimeError: no account"),
        ("import os; os._exit(9)", "trackio has failed"),
        ("input('Log in: ')", "trackio: EOFError"),
        ("import time; time.sleep(600)", "trackio did not finish within 1 s"),
    ],
)
def test_a_failing_tracker_does_not_stop_the_run(shoal, tiny_job, tmp_path, monkeypatch, library, message):
    (tmp_path / "stand-in").mkdir()
    (tmp_path / "stand-in" / "trackio.py").write_text(library)
    monkeypatch.syspath_prepend(tmp_path / "stand-in")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "stand-in"), prepend=os.pathsep)
    monkeypatch.setattr(tracker, "CLOSE_S", 1.0 if "sleep" in library else 60.0)
    ran = simulate(shoal, tiny_job, "trackio")
    assert ran.status == 0 and message in ran.out and "done        6 of 6 steps" in ran.out


def test_a_missing_library_is_named_before_training(shoal, tiny_job, monkeypatch):
    monkeypatch.setitem(sys.modules, "mlflow", None)
    ran = simulate(shoal, tiny_job, "mlflow")
    assert ran.status == 2 and 'pip install "mlflow>=' in ran.err and "step" not in ran.out


def test_a_finished_run_is_reported_as_such(shoal, tiny_job, tmp_path, monkeypatch):
    (tmp_path / "mlflow.py").write_text(
        "from unittest.mock import MagicMock\n"
        "set_experiment = start_run = log_params = log_metrics = MagicMock()\n"
        "start_run().info.run_id = '1'\n"
        "end_run = print\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    assert simulate(shoal, tiny_job, "mlflow").status == 0
    assert (RUN / "logs" / "tracker.log").read_text() == "FINISHED\n"
