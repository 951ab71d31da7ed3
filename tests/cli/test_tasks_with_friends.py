"""Members of an elastic run get a task's data from the host: pairs, labels and images."""

from __future__ import annotations

import json
import shutil
import signal
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

from cli.test_joining import Machine, machines, started, until
from forks import Program
from runtime.launch.test_manifest import hand_over
from shoal.core import loading
from shoal.runtime.launch.prepare import prepare
from task_jobs import CASES

__all__ = ["machines", "started"]
pytestmark = pytest.mark.system


@pytest.mark.parametrize("name", ["text pairs", "images", "masked", "t5", "dpo"])
def test_a_member_gets_the_same_samples_and_the_same_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    (home := tmp_path / "host").mkdir()
    file = CASES[name].write(home, data__held_out=0.3, model__adapt__name="lora", model__kernels="plain")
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
    ("name", "plan"),
    [
        ("dpo", "even"),
        ("images", "data-parallel"),
        *(pytest.param(name, "even", marks=pytest.mark.slow) for name in ("texts", "images")),
    ],
)
def test_a_friend_trains_along(
    machines: Callable[[str], Machine], started: list[Program], name: str, plan: str
) -> None:
    a, b = machines("a"), machines("b")
    keys = {"run__steps": 10**6, "run__log_every": 5, "run__checkpoint_every": 10, "optimizer__lr": 0.01}
    CASES[name].write(a.home, plan__name=plan, model__adapt__name="lora", **keys)
    started.append(host := a.start("host", "job.toml", "--name", "a", "--json"))
    started.append(friend := b.start("join", until(host, "invitation")["invitation"], "--name", "b", "--json"))
    while plan == "even" and len(until(friend, "plan")["layers"]) < 2:
        pass
    while until(friend, "step")["accuracy"] < 1:
        pass
    until(friend, "checkpoint")
    for program in (friend, host):
        program.send_signal(signal.SIGINT)
        summary = until(program, "summary")
        assert summary["task"] == CASES[name].task and summary["sent_bytes"] > 0
        program.communicate()
    b.run("export", "runs/job-open/1", "--out", "out", "--merge")
    if name != "dpo":
        labels = json.loads((b.home / "out/config.json").read_text())["label2id"]
        assert labels == {"images": {"across": 0, "upright": 1}, "texts": {"dull": 0, "fine": 1}}[name]
