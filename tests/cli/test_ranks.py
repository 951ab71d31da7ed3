"""Workers that somebody else has started, with what torchrun and Slurm scripts set."""

from __future__ import annotations

import json
import os
import shutil
import signal
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest

import forks
from ports import free_port
from shoal import cluster, job

pytestmark = pytest.mark.system

Shoal = Callable[..., Any]

BROKEN = """
from pathlib import Path
from shoal.models.losses import next_token
def loss(model, batch):
    if Path("runs").exists():  # not while the run is planned
        raise KeyError("no such thing")
    return next_token(model, batch)
"""


def _start(
    rank: int, size: int, port: int, job: Path, *options: str, program: Sequence[str] = ("-m", "shoal")
) -> forks.Program:
    place = {"RANK": str(rank), "WORLD_SIZE": str(size), "LOCAL_RANK": str(rank)}
    environment = {**os.environ, **place, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
    argv = [sys.executable, *program, "train", str(job), "--json", *options]
    return forks.Program(argv, environment=environment)


@pytest.fixture
def port() -> int:
    return free_port()


def test_ranks_are_the_workers_and_the_first_one_reports(shoal: Shoal, tiny_job: Path, port: int) -> None:
    ranks = [_start(rank, 2, port, tiny_job) for rank in (0, 1)]
    (out, err), (silent, other_err) = (rank.communicate(timeout=120) for rank in ranks)
    assert [rank.returncode for rank in ranks] == [0, 0], err + other_err
    assert (err, silent, other_err) == ("", "", "")
    lines = [json.loads(line) for line in out.splitlines()]
    assert lines[0]["kind"] == "start" and lines[-1]["status"] == "done"
    assert "2 workers: losses and parameters equal to the bit" in shoal("replay", "runs/tiny/1").out


def test_wrong_number_of_ranks_is_known_to_all_and_said_once(tiny_job: Path, port: int) -> None:
    """Nobody waits for a rank that will not come."""
    Path("two.toml").write_text(cluster.dump(cluster.local(2)))
    ranks = [_start(rank, 3, port, tiny_job, "--cluster", "two.toml") for rank in range(3)]
    errors = [rank.communicate(timeout=120)[1] for rank in ranks]
    assert [rank.returncode for rank in ranks] == [2, 2, 2]
    said = "shoal: WORLD_SIZE: 3 processes were started for a cluster of 2 devices, got 3; start 2\n"
    assert errors == [said, "", ""]
    assert not Path("runs").exists()


def test_tasks_of_srun_train_together_from_folders_of_their_own(tiny_job: Path, port: int, tmp_path: Path) -> None:
    """As on machines that share no disk: one has an older run of that name."""
    ranks, folders = [], [tmp_path / "first", tmp_path / "second"]
    (folders[1] / "runs" / "tiny" / "4").mkdir(parents=True)
    for rank, folder in enumerate(folders):
        folder.mkdir(exist_ok=True)
        for file in ("job.toml", "text.txt"):
            shutil.copy(file, folder)
        environment = {
            **{key: text for key, text in os.environ.items() if key not in ("RANK", "WORLD_SIZE")},
            "SLURM_PROCID": str(rank),
            "SLURM_LOCALID": str(rank),
            "SLURM_NODEID": "0",
            "SLURM_NTASKS": "2",
            "SLURM_STEP_NUM_TASKS": "2",
            "SLURM_STEP_NUM_NODES": "1",
            "SLURM_STEP_NODELIST": "node7",
            "MASTER_PORT": str(port),
        }
        argv = [sys.executable, "-m", "shoal", "train", str(tiny_job), "--json"]
        ranks.append(forks.Program(argv, environment=environment, cwd=folder))
    (out, err), (silent, other_err) = (rank.communicate(timeout=120) for rank in ranks)
    assert [rank.returncode for rank in ranks] == [0, 0], err + other_err
    assert json.loads(out.splitlines()[-1])["workers"] == 2 and (err, silent, other_err) == ("", "", "")
    for folder, peer in zip(folders, ("worker-0", "worker-1"), strict=True):
        run = folder / "runs" / "tiny" / "5"
        assert (run / "plan.json").exists() and (run / "events" / f"{peer}.jsonl").exists()
        assert job.load(run / "job.toml").folder == str(folder)  # the job's own files are those of its machine


def test_rank_that_never_comes_is_named_once(tiny_job: Path, port: int) -> None:
    program = (
        "from shoal.processes.external import gather; from shoal.cli.main import main; "
        "gather.START_SECONDS = 3.0; main()"
    )
    ranks = [_start(rank, 4, port, tiny_job, program=["-c", program]) for rank in (0, 1, 3)]
    errors = [rank.communicate(timeout=120)[1] for rank in ranks]
    assert [rank.returncode for rank in ranks] == [3, 3, 3]
    said = "shoal: peer 'rank 2' at step 0: did not come within 3 s; missing are 2 of 4\n"
    assert errors == [said, "", ""]


def test_what_goes_wrong_in_all_ranks_is_said_once(tiny_job: Path, port: int) -> None:
    Path("broken.py").write_text(BROKEN)
    options = ("--set", "model.loss=broken:loss", "--set", "run.threads=1")
    ranks = [_start(rank, 3, port, tiny_job, *options) for rank in range(3)]
    errors = [rank.communicate(timeout=120)[1] for rank in ranks]
    assert all(rank.returncode for rank in ranks)
    assert "".join(errors).count("Traceback") == 1 and "no such thing" in errors[0], errors


def test_killed_rank_is_named_by_the_others(tiny_job: Path, port: int) -> None:
    ranks = [_start(rank, 2, port, tiny_job, "--steps", "100000", "--set", "run.log_every=1") for rank in (0, 1)]
    next(line for line in ranks[0].stdout if json.loads(line)["kind"] == "step")
    ranks[1].send_signal(signal.SIGKILL)
    out, err = ranks[0].communicate(timeout=120)
    ranks[1].communicate()
    assert ranks[0].returncode == 3 and err.startswith("shoal: worker-0: peer 'worker-1' at step ")
    assert json.loads(out.splitlines()[-1])["status"] == "failed"
