"""Forked workers are like programs of their own: the same arguments, environment, pipes, parent and endings."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

import forks
from shoal.cli import joining
from shoal.launcher.startup import fork_server
from shoal.processes import preloading
from shoal.processes.forkserver import ForkServer

pytestmark = pytest.mark.system

WORKER = """
import json, os, signal, sys
ready = "torch._dynamo" in sys.modules
held = signal.SIGTERM in signal.pthread_sigmask(signal.SIG_BLOCK, [])
leads = os.getsid(0) == os.getpid()
print(json.dumps([sys.argv[1:], __name__, os.environ.get("PEER"), ready, held, os.getppid(), leads]))
print("to the log", file=sys.stderr)
sys.stdin.buffer.read()  # until the launcher lets go
descriptors = os.listdir("/proc/self/fd")
print(json.dumps(len(descriptors)))
if sys.argv[1] == "killed":
    os.kill(os.getpid(), signal.SIGKILL)
sys.exit({"fine": None, "three": 3, "text": "a reason"}[sys.argv[1]])
"""
LAUNCHER = """
import json, os, sys
from shoal.processes.forkserver import ForkServer

server = ForkServer.start()
assert server is not None and server.fork(["/bin/true"], environment={}, stderr=2) is None
found = {}
with server:
    for ending in ("fine", "three", "text", "killed", "unknown"):
        argv = [sys.executable, "-m", "worker", ending]
        with open(ending, "wb") as log:
            found[ending] = server.fork(argv, environment={**os.environ, "PEER": ending}, stderr=log.fileno())
output = {}
for ending, process in found.items():
    first = process.stdout.readline()
    process.stdin.close()
    output[ending] = [json.loads(first), json.loads(process.stdout.read()), process.wait()]
print(json.dumps([os.getpid(), output]))
"""


@pytest.mark.skipif(sys.platform != "linux", reason="workers are forked on Linux only")
def test_a_forked_worker_is_like_a_program_of_its_own(tmp_path: Path) -> None:
    (tmp_path / "worker.py").write_text(textwrap.dedent(WORKER))
    environment = {**os.environ, "PYTHONPATH": str(tmp_path)}
    program = [sys.executable, "-c", LAUNCHER]
    done = subprocess.run(program, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    launcher, output = json.loads(done.stdout)
    endings = {"fine": 0, "three": 3, "text": 1, "killed": -9, "unknown": 1}
    assert {ending: status for ending, (_, _, status) in output.items()} == endings
    for ending, (first, _, _) in output.items():
        assert first == [[ending], "__main__", ending, True, True, launcher, True]
    assert len({descriptors for _, descriptors, _ in output.values()}) == 1, "a worker holds another one's pipes"
    logs = {ending: (tmp_path / ending).read_text() for ending in endings}
    assert all(log.startswith("to the log\n") for log in logs.values())
    assert logs["text"].endswith("\na reason\n") and logs["unknown"].endswith("\nKeyError: 'unknown'\n")


def test_a_process_that_has_computed_with_torch_does_not_fork() -> None:
    import torch  # noqa: F401 - what it is about

    assert ForkServer.start() is None


@pytest.mark.skipif(sys.platform != "linux", reason="workers are forked on Linux only")
def test_the_server_is_closed_if_the_command_launches_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    server = forks.server()
    assert server is not None
    monkeypatch.setattr(ForkServer, "start", lambda *_: server)
    with pytest.raises(KeyError), fork_server():
        raise KeyError
    assert server.fork([sys.executable, "-m", "site"], environment={}, stderr=2) is None


@pytest.mark.parametrize(
    ("model", "preloaded"),
    [(None, preloading.PRETRAINED_MODULES), ('pretrained = "a/b"', preloading.PRETRAINED_MODULES), ("args = {}", ())],
    ids=["invitation", "pretrained", "own-model"],
)
def test_join_shares_the_libraries_of_a_pretrained_model_with_its_workers(
    model: str | None, preloaded: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def start(importing: object = None, preload: tuple[str, ...] = ()) -> None:
        raise SystemExit(preload)

    monkeypatch.setattr(preloading, "has_gpu_driver", lambda: False)
    monkeypatch.setattr(ForkServer, "start", start)
    (tmp_path / "job.toml").write_text(f"[model]\n{model}\n")
    with pytest.raises(SystemExit) as ended:
        joining.join(["shoal1" + "a" * 300 if model is None else str(tmp_path)])
    assert ended.value.args == (preloaded,)
