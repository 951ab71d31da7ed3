"""The recipes that choose how tensors travel fine-tune a pretrained model with LoRA, in real processes."""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from pathlib import Path

import pytest

import miniature
from cli.conftest import Ran
from cli.test_joining import JOB, Machine, machines, node_a, started, until
from forks import Program

pytestmark = pytest.mark.system

__all__ = ["machines", "node_a", "started"]

RECIPES = ["poseidon", "caramel", "hitopkcomm", "mzhybrid", "homomorphic", "coflow"]
SIMULATED_JOINS = ("poseidon", "caramel")
"""systems/shared/test_traffic_systems.py has members join and fail under these."""
PLANS = {
    "poseidon": ["plan.name=data-parallel", "data.sequence=4", "model.adapt.rank=32"],
    "caramel": ["plan.name=data-parallel", "optimizer.clip=1e9"],
    "hitopkcomm": ["plan.name=data-parallel"],
    "mzhybrid": ["plan.pipeline=2", "plan.tensor=1"],
    "homomorphic": ["plan.name=data-parallel"],
    "coflow": ['plan={name="megatron", pipeline=2, tensor=1, transfer_order="learned"}'],
}


@pytest.mark.parametrize("recipe", RECIPES)
def test_train_equals_its_simulation(shoal: Callable[..., Ran], tmp_path: Path, recipe: str) -> None:
    stages = 1 if "data-parallel" in PLANS[recipe][0] else 2
    job = miniature.write_job(tmp_path, layers=stages)
    miniature.write_cluster(tmp_path, "1 Gbps", count=2 * stages)
    settings, losses = [word for setting in [*PLANS[recipe], "run.eval_batches=1"] for word in ("--set", setting)], []
    for command in ("train", "simulate"):
        ran = shoal(command, job, "--recipe", recipe, *settings, "--runs", tmp_path / command, "--json")
        assert ran.status == 0, ran.err
        losses.append([r["loss"] for r in map(json.loads, ran.out.splitlines()) if r["kind"] in ("step", "eval")])
    assert losses[0] == losses[1] and len(losses[0]) >= 3 and abs(losses[0][-1] - math.log(256)) < 0.5


@pytest.mark.parametrize(
    "recipe", [pytest.param(name, marks=pytest.mark.slow) if name in SIMULATED_JOINS else name for name in RECIPES]
)
def test_two_members_train(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program], recipe: str
) -> None:
    job = JOB.replace("size = 8", "size = 16")
    if recipe == "poseidon":  # wide layers and few tokens, so that factors are sent
        job = job.replace("width = 8", "width = 48").replace("sequence = 16", "sequence = 2")
    (node_a.home / "job.toml").write_text(job.replace("layers = 1", "layers = 2") if recipe == "mzhybrid" else job)
    stages = ["--set", "plan.pipeline=2"] if recipe == "mzhybrid" else []  # or its planner would use one machine
    started.append(host := node_a.start("host", "job.toml", "--recipe", recipe, *stages, "--name", "a", "--json"))
    invitation = until(host, "invitation")["invitation"]
    started.append(friend := machines("b").start("join", invitation, "--name", "b", "--json"))
    first, second = until(friend, "step"), until(friend, "step")
    assert second["sent_bytes"] > first["sent_bytes"] and second["loss"] < math.log(256)
