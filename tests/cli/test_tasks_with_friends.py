"""Members of an elastic run get a task's data from the host: pairs, labels and images."""

from __future__ import annotations

import json
import shutil
import signal
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

from cli.test_joining import Machine, gate, machines, started, until
from cli.test_pooling import plan_of
from club.test_manifest import hand_over
from forks import Program
from pacing import Gate
from shoal import cluster as clusters
from shoal import job as jobs
from shoal.core import loading
from shoal.devices.heap import MEMBER_BYTES
from shoal.planners import planning
from shoal.preparation.prepare import prepare
from task_jobs import CASES, save_model

__all__ = ["gate", "machines", "started"]
pytestmark = pytest.mark.system


@pytest.mark.parametrize("name", ["text pairs", "images", "masked", "t5", "dpo"])
def test_a_member_gets_the_same_samples_and_the_same_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    (home := tmp_path / "host").mkdir()
    file = CASES[name].write(home, layers=1, data__held_out=0.3, model__adapt__name="lora", model__kernels="plain")
    prepared = prepare(file, workers=1, runs=home / "runs")
    host = loading.load(prepared.job)
    batches = [part.batch(range(len(part))) for part in (host.corpus.train, host.corpus.held_out)]
    job = hand_over(prepared, tmp_path, monkeypatch).job
    shutil.rmtree(home)
    member = loading.load(job)
    assert member.corpus.digest() == host.corpus.digest()
    torch.testing.assert_close(
        [part.batch(range(len(part))) for part in (member.corpus.train, member.corpus.held_out)], batches
    )
    torch.testing.assert_close(member.model.state_dict(), host.model.state_dict(), atol=0, rtol=0)
    assert member.model.config.id2label == host.model.config.id2label


@pytest.mark.parametrize(
    ("name", "pooled"),
    [
        ("dpo", True),
        ("images", False),
        *(pytest.param(name, True, marks=pytest.mark.slow) for name in ("texts", "images")),
    ],
)
def test_a_friend_trains_along(
    machines: Callable[[str], Machine], started: list[Program], gate: Gate, name: str, pooled: bool
) -> None:
    """If `pooled`, neither has memory for the whole model."""
    a = machines("a")
    b = machines("b")
    options = ["--json"]
    keys = {"run__steps": 10**6, "run__log_every": 2, "run__checkpoint_every": 2, "optimizer__lr": 0.003}
    keys |= {"plan__name": "even", "plan__recompute": True, "batch__micro": 1} if pooled else {}
    file = CASES[name].write(a.home, layers=1, model__adapt__name="lora", **keys)
    if pooled:
        save_model(
            a.home / "model",
            CASES[name].family,
            hidden_size=192,
            intermediate_size=384,
            num_hidden_layers=6,
            initializer_range=0.05,
        )
        alone = planning.plan(jobs.load(file), clusters.local(1))
        assert alone.prediction is not None
        options += ["--memory", f"{MEMBER_BYTES + 0.8 * alone.prediction.loads[alone.peers[0]].memory_bytes:.0f} B"]
    started.append(host := a.start("host", "job.toml", "--name", "a", *options))
    started.append(friend := b.start("join", until(host, "invitation")["invitation"], "--name", "b", *options))
    assert len(plan_of(friend, 2)["layers"] if pooled else until(friend, "start")["peers"]) == 2
    gate.hold(10**6)
    assert any(until(friend, "step")["accuracy"] == 1 for _ in range(200))
    gate.open()
    until(friend, "checkpoint")
    for program in (friend, host):
        program.send_signal(signal.SIGINT)
    for program in (friend, host):
        assert until(program, "summary")["task"] == CASES[name].task
        program.communicate()
    if not pooled:
        b.run("export", "runs/job-open/1", "--out", "out", "--merge")
        assert json.loads((b.home / "out/config.json").read_text())["label2id"] == {"across": 0, "upright": 1}
