"""``shoal train --on`` with real Spark and Ray.

Both probe cloud metadata addresses by themselves, so they only ever start in a network namespace without a way out.
"""

from __future__ import annotations

import importlib.util
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

import forks
from offline import offline, unavailable
from shoal.processes.managers.driver import LIBRARIES

pytestmark = [pytest.mark.system, pytest.mark.timeout(900), pytest.mark.xdist_group("managers")]

JOB = """
name = "tiny"
model.args = { width = 8, layers = 2, heads = 1 }
data = { source = "records", files = ["parts"], sequence = 16, held_out = 0.2 }
batch = { size = 4, micro = 2 }
schedule.name = "constant"
run = { steps = 4, threads = 1, log_every = 1, eval_batches = 1, sample = 0, peer_deadline = "120 s" }
"""
PIPELINE = ("--set", "plan.name=even")
GUARDED_DRIVER = """
import sys
from shoal.cli.main import main

def guard(event, arguments):
    assert event != "open" or "part-0" not in str(arguments[0]), "the driver has opened the data"

sys.addaudithook(guard)
main()
"""
DEADLINE_S = 800.0


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A job whose data is laid out as Spark writes it, with an empty partition and the remains of a failed task."""
    folder = tmp_path_factory.mktemp("job")
    (folder / "job.toml").write_text(JOB)
    (folder / "parts/_temporary/0").mkdir(parents=True)
    for part, count in enumerate((0, 30, 30)):
        name = f"part-{part:05}-5f1c0e2a-c000.json"
        records = (json.dumps({"text": f"fish {n} of partition {part} swims with the shoal"}) for n in range(count))
        (folder / "parts" / name).write_text("".join(f"{record}\n" for record in records))
        (folder / "parts" / f".{name}.crc").write_bytes(b"crc\0\0\0\2\0")
    (folder / "parts/_SUCCESS").touch()
    (folder / "parts/_temporary/0/part-00001.json").write_text('{"text": "cut off in the mid')
    return folder


@pytest.fixture(scope="module")
def expected(folder: Path) -> dict[str, dict[int, float]]:
    """The losses under plain ``shoal train``. The pipeline's run folder keeps only its checkpoint of step 2."""
    losses = {}
    for name, options in {"data-parallel": (), "pipeline": (*PIPELINE, "--set", "run.checkpoint_every=2")}.items():
        done = forks.run([sys.executable, "-m", "shoal", "train", "job.toml", "--runs", name, *options], cwd=folder)
        assert done.returncode == 0, done.stderr
        losses[name] = logged_losses(folder / name)
        assert list(losses[name]) == [1, 2, 3, 4]
    shutil.rmtree(max((folder / "pipeline/tiny/1/checkpoints").iterdir()))
    return losses


def managers(*, slow: str) -> pytest.MarkDecorator:
    """Run a test on both managers. Each start is costly, so the system tier has one for each."""
    cases = [pytest.param(name, marks=[pytest.mark.slow] * (name == slow)) for name in LIBRARIES]
    return pytest.mark.parametrize("manager", cases, indirect=True)


@pytest.fixture
def manager(request: pytest.FixtureRequest) -> str:
    if importlib.util.find_spec(LIBRARIES[request.param]) is None:
        unavailable(f"needs shoal[{request.param}]")
    if request.param == "spark" and not (os.environ.get("JAVA_HOME") or shutil.which("java")):
        unavailable("needs Java")
    return request.param


def losses_in(lines: str) -> dict[int, float]:
    reports: list[dict[str, Any]] = [json.loads(line) for line in lines.splitlines()]
    return {report["step"]: report["loss"] for report in reports if report["kind"] == "step"}


def logged_losses(runs: Path) -> dict[int, float]:
    return losses_in((runs / "tiny/1/metrics.jsonl").read_text())


def processes_with(marker: str) -> list[int]:
    """The processes that have `marker` in their environment or command."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if marker.encode() in (process / "environ").read_bytes() + (process / "cmdline").read_bytes():
                found.append(int(process.name))
    return found


@contextmanager
def training(manager: str, folder: Path, *options: str | Path) -> Iterator[subprocess.Popen[str]]:
    """The command, as a terminal's foreground job. Afterwards no process or temporary folder of it may be left."""
    command = [sys.executable, "-c", GUARDED_DRIVER, "train", "job.toml", "--on", manager, *options]
    with offline() as isolated, tempfile.TemporaryDirectory() as scratch:  # a short path, for Ray's sockets
        if not isolated:
            unavailable("needs a network namespace")
        environment = {name: value for name, value in os.environ.items() if name not in ("RAY_ADDRESS", "MASTER")}
        environment |= {"TMPDIR": scratch, "RAY_USAGE_STATS_ENABLED": "0", "SPARK_LOCAL_IP": "127.0.0.1"}
        environment |= {"JAVA_TOOL_OPTIONS": "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC"}  # a cheaper start
        pipes: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        with subprocess.Popen(command, cwd=folder, env=environment, process_group=0, **pipes) as process:
            guard = threading.Timer(DEADLINE_S, process.kill)
            guard.start()
            try:
                yield process
            finally:
                guard.cancel()
                process.kill()
        assert processes_with(scratch) == []
        assert [path.name for path in Path(scratch).iterdir() if not path.name.startswith("torchinductor")] == []


def read_until(process: subprocess.Popen[str], text: str) -> None:
    assert process.stdout is not None and process.stderr is not None
    assert any(text in line for line in process.stdout), process.stderr.read()


@managers(slow="spark")
def test_a_data_parallel_job_has_the_same_losses_and_ctrl_c_saves_it(
    manager: str, folder: Path, expected: dict[str, dict[int, float]], tmp_path: Path
) -> None:
    with training(manager, folder, "--runs", tmp_path, "--steps", "1000000", "--json") as process:
        read_until(process, '"step":4,')
        os.killpg(process.pid, signal.SIGINT)
        assert process.stdout is not None
        summary = json.loads(process.stdout.readlines()[-1])
        _, errors = process.communicate()
    assert (process.returncode, summary["exit_status"]) == (130, 130), errors
    assert "Traceback" not in errors and "WARN" not in errors
    assert expected["data-parallel"].items() <= logged_losses(tmp_path).items()
    assert (folder / summary["checkpoint"]).is_dir()
    assert [path.name for path in tmp_path.iterdir()] == ["tiny"]


@managers(slow="ray")
def test_a_pipeline_resumes_with_the_same_losses(
    manager: str, folder: Path, expected: dict[str, dict[int, float]], tmp_path: Path
) -> None:
    shutil.copytree(folder / "pipeline", tmp_path, dirs_exist_ok=True)
    (tmp_path / "tiny/1/metrics.jsonl").unlink()
    with training(manager, folder, *PIPELINE, "--runs", tmp_path, "--resume") as process:
        output, errors = process.communicate()
    assert process.returncode == 0, errors
    assert logged_losses(tmp_path) == {step: expected["pipeline"][step] for step in (3, 4)}
    assert len(json.loads((tmp_path / "tiny/1/plan.json").read_text())["routes"]) == 1
    assert f"shoal train job.toml --on {manager}" in output and "srun" not in output


@managers(slow="spark")
def test_an_error_of_the_ranks_is_one_line(manager: str, folder: Path, tmp_path: Path) -> None:
    with training(manager, folder, "--runs", tmp_path, "--json", "--set", 'data.files=["absent"]') as process:
        output, errors = process.communicate()
    assert (process.returncode, output, len(errors.splitlines())) == (2, "", 1), errors
    assert "no file matches" in errors
