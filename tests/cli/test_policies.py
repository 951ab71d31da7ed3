"""Policies, sufficient factors and transfer windows in real processes, under `shoal train` and `shoal host`."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest

import miniature
from cli.conftest import Ran
from cli.test_joining import JOB, Machine, machines, node_a, started, until
from forks import Program
from shoal.core.plan import Plan

pytestmark = pytest.mark.system

__all__ = ["machines", "node_a", "started"]

WIDE = JOB.replace("width = 8", "width = 64").replace("sequence = 16", "sequence = 4")
"""A step has 32 tokens, so every layer's factors are smaller than its gradient."""


def has_factors(runs: Path) -> bool:
    return any(block.rows for block in Plan.from_json(next(runs.glob("*/1/plan.json")).read_text()).blocks)


def test_the_recipes_train_to_the_same_loss(shoal: Callable[..., Ran], tmp_path: Path) -> None:
    (tmp_path / "job.toml").write_text(WIDE)
    (tmp_path / "text.txt").write_text(miniature.TEXT * 100)
    losses = []
    for recipe in ("poseidon", "caramel"):
        options = ("--recipe", recipe, "--workers", 2, "--steps", 4, "--runs", tmp_path / recipe, "--json")
        ran = shoal("train", tmp_path / "job.toml", *options)
        assert ran.status == 0, ran.err
        losses += [report["loss"] for report in map(json.loads, ran.out.splitlines()) if report["kind"] == "eval"]
    assert has_factors(tmp_path / "poseidon")
    assert len(losses) == 2 and losses[0] == pytest.approx(losses[1], rel=1e-4) and losses[0] < 5.4


@pytest.mark.parametrize(
    "settings",
    ["--recipe poseidon", "--recipe caramel", pytest.param("--set mixing.policy=lossless", marks=pytest.mark.slow)],
)
def test_two_members_train(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program], settings: str
) -> None:
    (node_a.home / "job.toml").write_text(WIDE)
    started.append(host := node_a.start("host", "job.toml", *settings.split(), "--name", "a", "--json"))
    invitation = until(host, "invitation")["invitation"]
    started.append(friend := machines("b").start("join", invitation, "--name", "b", "--json"))
    assert len(until(friend, "start")["peers"]) == 2
    first, second = until(friend, "step"), until(friend, "step")
    assert second["sent_bytes"] > first["sent_bytes"] and second["loss"] < 5.5  # the loss of an untrained model
    assert has_factors(node_a.home / "runs") == ("poseidon" in settings)
