"""The task in examples/regression, which Shoal knows nothing about, through the real commands."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from cli.test_joining import Machine, gate, machines, started, until
from forks import Program
from pacing import Gate

__all__ = ["gate", "machines", "started"]
pytestmark = pytest.mark.system

Shoal = Callable[..., Any]
EXAMPLE = Path(__file__).parents[2] / "examples/regression"
FILES = ("job.toml", "regression.py", "points.csv")
EXACT = ("--set", "run.precision=float64", "--set", "run.threads=1", "--set", "batch.micro=16")
STEPS = 120
SHORT = ("--steps", STEPS, "--set", "optimizer.lr=0.02")
LINEAR_LOSS = 0.15
"""No linear model gets below this squared error: the product of b and c alone leaves 1/9."""


def copy_example(folder: Path, names: tuple[str, ...] = FILES) -> None:
    for name in names:
        shutil.copy(EXAMPLE / name, folder)


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    copy_example(tmp_path)
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_data_parallel_and_staged_runs_learn_what_one_process_learns(shoal: Shoal, project: Path) -> None:
    layouts = {(1, 1): ("--workers", 1), (2, 1): ("--workers", 2), (1, 2): ("--workers", 2, "--set", "plan.name=even")}
    weights = []
    for number, ((replicas, stages), options) in enumerate(layouts.items(), 1):
        run = project / f"runs/regression/{number}"
        trained = shoal("train", "job.toml", *options, *EXACT, *SHORT)
        assert trained.status == 0, trained.err
        assert f"{STEPS} steps of 32 points (task: regression:Regression)" in trained.out + trained.err
        assert "squared error per point" in trained.out + trained.err
        routes = json.loads((run / "plan.json").read_text())["routes"]
        assert [len(route["segments"]) for route in routes] == [stages] * replicas
        assert json.loads((run / "summary.json").read_text())["held_out_loss"] < LINEAR_LOSS / 5
        assert shoal("export", run).status == 0
        weights.append(load_file(run / "export/model.safetensors"))
    for distributed in weights[1:]:
        torch.testing.assert_close(distributed, weights[0], atol=1e-8, rtol=0)

    answer = shoal("chat", "runs/regression/3", "0.5,0.5,0.5", "--json")
    assert json.loads(answer.out) == {"step": STEPS, "value": pytest.approx(1.25, abs=0.2)}
    refused = shoal("chat", "runs/regression/3", "0.5")
    assert refused.status == 2 and "the model takes 3 numbers" in refused.err


def test_a_friend_must_allow_the_task_and_then_learns_what_one_process_learns(
    machines: Callable[[str], Machine], started: list[Program], gate: Gate
) -> None:
    home = machines("host")
    away = machines("friend")
    copy_example(home.home)
    copy_example(away.home, FILES[1:])
    with (away.home / "regression.py").open("a") as module:
        module.write("\nopen('imported', 'w').close()\n")
    settings = (*EXACT, "--steps", 80, "--set", "optimizer.lr=0.02")
    gate.hold(50)
    host = home.start("host", "job.toml", *settings, "--json")
    started.append(host)
    invitation = until(host, "invitation")["invitation"]

    allowed = ("--allow", "regression:Network", "--allow", "points.csv")
    refused = away.start("join", invitation, *allowed)
    started.append(refused)
    complaint = refused.communicate()[1]
    assert refused.returncode == 2 and "--allow regression:Regression" in complaint
    assert not (away.home / "imported").exists()

    friend = away.start("join", invitation, *allowed, "--allow", "regression:Regression", "--json")
    started.append(friend)
    start = until(friend, "start")
    assert len(start["peers"]) == 2
    gate.open()
    loss = until(host, "summary")["held_out_loss"]
    for program in (friend, host):
        program.communicate()

    alone = home.run("train", "job.toml", "--workers", 1, *settings, "--json")
    assert loss == pytest.approx(json.loads(alone.splitlines()[-1])["held_out_loss"], rel=1e-6)
    assert loss < LINEAR_LOSS


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("model.task=regresion:Regression", "did you mean 'regression'?"),
        ("model.task=regression:Network", "name a subclass of shoal.tasks.Task"),
        ("model.task=dop", "did you mean 'dpo'?"),
        ('data.files=["job.toml"]', "regression:Regression fails: ValueError"),
    ],
)
def test_a_wrong_task_is_a_user_error_that_names_the_key(
    shoal: Shoal, project: Path, setting: str, message: str
) -> None:
    ran = shoal("simulate", "job.toml", "--set", setting)
    assert ran.status == 2
    assert message in ran.err and "model.task" in ran.err
