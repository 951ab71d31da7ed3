"""Runs of each kind that a release has stored open and resume in their members' homes."""

from __future__ import annotations

import json
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from cli.test_joining import until
from cli.test_pooling import plan_of
from released import homes
from released.homes import FRIEND, HOST, HOSTED_STEPS, Homes
from released.names import flattened
from released.stored import losses
from shoal.analysis.evaluation import results
from shoal.core.state import checkpoint
from shoal.runtime.worker import RunFolder

pytestmark = pytest.mark.system

RECORDED = json.loads((homes.HOMES / "results.json").read_text())["runs"]
FREE = {"folder", "run.steps", "model.pretrained", "data.files", "data.source", "data.tokenizer"}
"""Keys that a resume may change: the length of the run, and where a member keeps the model and the data."""


@pytest.fixture
def members(name: str, tmp_path: Path) -> Iterator[Homes]:
    pytest.importorskip("peft", reason="needs shoal[hf]")
    with homes.homes(name, tmp_path) as restored:
        restored.restore()
        yield restored


def approximately(value: Any) -> Any:
    """`value` with a tolerance on every float in it, for other processors."""
    if isinstance(value, dict):
        return {key: approximately(each) for key, each in value.items()}
    if isinstance(value, list):
        return [approximately(each) for each in value]
    return pytest.approx(value, rel=1e-4) if isinstance(value, float) else value


def settings(folder: Path) -> dict[str, Any]:
    job = tomllib.loads((folder / "job.toml").read_text())
    return {key: value for key, value in flattened(job) if key not in FREE}


def assert_settings_kept(before: dict[str, Any], folder: Path) -> None:
    after = settings(folder)
    assert {key: after.get(key) for key in before} == before


@pytest.mark.parametrize("name", homes.RUNS)
def test_every_member_exports_and_chats_as_the_release_did(name: str, members: Homes) -> None:
    for member, recorded in RECORDED[name]["members"].items():
        result = members.opened(member)
        assert result["exported"] == approximately(recorded["exported"])
        assert {key: result["answer"].get(key) for key in recorded["answer"]} == approximately(recorded["answer"])


@pytest.mark.parametrize("name", ["pooled", "dpo", "classifier", "grpo", "best"])
def test_the_host_resumes_with_the_losses_of_the_release(name: str, members: Homes) -> None:
    before = settings(members.folder(HOST))
    assert members.resumed_alone() == approximately(RECORDED[name]["losses"])
    assert_settings_kept(before, members.folder(HOST))


@pytest.mark.parametrize("name", ["pooled", "private"])
def test_both_members_resume_together(name: str, members: Homes) -> None:
    folders = [members.folder(member) for member in (HOST, FRIEND)]
    before = [settings(folder) for folder in folders]
    stored_step = homes.last_step(folders[0])
    stored_loss = min(loss for kind, _, loss in losses(folders[0]) if kind == "step")

    host = members.start(HOST, *members.run.words, "--resume", f"--steps={HOSTED_STEPS}")
    until(host, "invitation")
    friend = members.start(FRIEND, "join", folders[1])
    # In a pool, the measured speeds decide whether a member gets layers or is a spare, which reports no steps.
    together_at = (plan_of(friend, 2) if name == "pooled" else until(friend, "step"))["step"]
    trainer = host
    if name == "pooled" and any(peer.startswith(HOST) for peer in plan_of(host, 2)["spares"]):
        trainer = friend
    while until(trainer, "step")["step"] <= together_at:
        pass
    summaries = homes.stop(friend, host)

    resumed = [row for row in losses(folders[0]) if row[0] == "step" and row[1] > stored_step]
    assert resumed[0][2] < 1.05 * stored_loss  # the untrained model's loss is a quarter higher
    assert all(summary["checkpoint"] and not summary["failures"] for summary in summaries)
    assert max(summary["step"] for summary in summaries) > together_at >= stored_step
    assert [members.folder(member) for member in (HOST, FRIEND)] == folders
    for settings_before, folder in zip(before, folders, strict=True):
        assert_settings_kept(settings_before, folder)


@pytest.mark.parametrize("name", ["best"])
def test_the_best_step_and_its_evaluation_are_read(name: str, members: Homes) -> None:
    folder = RunFolder(members.folder(HOST))
    assert checkpoint.committed(folder.checkpoints) == [1, 2]
    assert checkpoint.best_step(folder.checkpoints) == 1
    (evaluation,) = results.stored(folder)
    (file,) = folder.evaluations.glob("*/scores.json")
    assert evaluation.model_dump(mode="json", exclude_unset=True) == json.loads(file.read_text())
