"""Runs of each kind that a release has stored open and resume in their members' homes."""

from __future__ import annotations

import json
import shutil
import tomllib
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from safetensors.torch import load_file

from cli.test_joining import until
from cli.test_pooling import plan_of
from released import homes
from released.homes import FRIEND, HOST, HOSTED_STEPS, Homes
from released.stored import command, losses, near
from shoal.core import loading
from shoal.core.state import checkpoint
from shoal.data.hub_datasets import copies
from shoal.data.hub_datasets import names as dataset_names
from shoal.data.shards import read_index
from shoal.data.tasks.image_folders import find_images
from shoal.errors import UserError
from shoal.evaluation import results
from shoal.job import load, migrations
from shoal.launcher import relay_consent
from shoal.launcher.spec import Elastic
from shoal.rewards.pickled import check_python
from shoal.runtime.worker import RunFolder
from shoal.transport.peering.invitation import Invitation
from shoal.utils import cache

pytestmark = pytest.mark.system

RECORDED = json.loads((homes.HOMES / "results.json").read_text())["runs"]
FREE = {"folder", "run.steps", "run.serve", "model.pretrained", "data.files", "data.source", "data.tokenizer"}
"""Keys that a resume may change: how the run ends, and where a member keeps the model and the data."""
REMOVED = {".".join(key) for key in migrations.REMOVED_KEYS}
AGREED = "mixing.adaptive.agreed/"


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


def flattened(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """The dotted keys of nested tables, with their values."""
    for key, value in table.items():
        if isinstance(value, dict):
            yield from flattened(value, f"{prefix}{key}.")
        else:
            yield prefix + key, value


def settings(folder: Path) -> dict[str, Any]:
    job = tomllib.loads((folder / "job.toml").read_text())
    return {key: value for key, value in flattened(job) if key not in FREE | REMOVED}


def assert_settings_kept(before: dict[str, Any], folder: Path) -> None:
    after = settings(folder)
    assert {key: after.get(key) for key in before} == before


@pytest.mark.parametrize("name", homes.RUNS)
def test_every_member_exports_and_chats_as_the_release_did(name: str, members: Homes) -> None:
    for member, recorded in RECORDED[name]["members"].items():
        result = members.opened(member)
        assert result["exported"] == approximately(recorded["exported"])
        assert {key: result["answer"].get(key) for key in recorded["answer"]} == approximately(recorded["answer"])


@pytest.mark.parametrize(
    "name", ["pooled", "dpo", "classifier", "grpo", "best", "stages", "dataset", "text", "three", "shards"]
)
def test_the_host_resumes_near_the_losses_of_the_release(name: str, members: Homes) -> None:
    before = settings(members.folder(HOST)) | members.run.rederived
    assert members.resumed_alone() == near(RECORDED[name]["losses"])
    assert_settings_kept(before, members.folder(HOST))


@pytest.mark.parametrize("name", ["shards"])
def test_a_stored_pretraining_gives_a_further_phase_its_held_out_text_and_its_place(name: str, members: Homes) -> None:
    folder = members.folder(HOST)
    with members.at_home(HOST):
        step = homes.last_step(folder)
        command("pretrain", "notes", "--from", folder, f"--from-step={step}", "--steps=2", "--card=4090", "--dry-run")
        job = load(Path("notes-phase-2.toml"))
        index = loading.load_corpus(job).index
    earlier = read_index(folder / "inputs/data.index")
    assert (index.shards[index.held_out].key, index.skipped) == (
        earlier.shards[earlier.held_out].key,
        step * settings(folder)["batch.size"],
    )


@pytest.mark.parametrize("name", ["pooled", "private", "stages", "deltas", "lent"])
def test_both_members_resume_together(name: str, members: Homes) -> None:
    folders = [members.folder(member) for member in (HOST, FRIEND)]
    before = [settings(folder) for folder in folders]
    stored_step = homes.last_step(folders[0])
    stored_loss = min(loss for kind, _, loss in losses(folders[0]) if kind == "step")
    is_pool = name in ("pooled", "stages")
    if name == "deltas":
        assert_stopped_while_streaming(folders)
    if name == "lent":  # the friend went on alone for a moment after the host had stopped
        assert_stopped_while_streaming(folders[:1])
    if is_pool:
        assert len(newest_checkpoint(folders[0]).shards) == 2
    choices_before = len(choices(folders[0]))

    host = members.start(HOST, *members.run.words, "--resume", f"--steps={HOSTED_STEPS}")
    until(host, "invitation")
    friend = members.lend() if name == "lent" else members.start(FRIEND, "join", folders[1])
    # In a pool, the measured speeds decide whether a member gets layers or is a spare, which reports no steps.
    together_at = (plan_of(friend, 2) if is_pool else until(friend, "step"))["step"]
    trainer = host
    if is_pool and any(peer.startswith(HOST) for peer in plan_of(host, 2)["spares"]):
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
    together = [choice for choice in choices(folders[0])[choices_before:] if len(choice["shares"]) == 2]
    if name == "deltas":
        assert any(choice["mixing"].get("period") == 2 for choice in together)
    if name == "lent":
        assert together
    if name == "private":
        assert all(settings(folder)["mixing.secure"] for folder in folders)


@pytest.mark.parametrize("name", ["text"])
def test_a_run_on_raw_text_keeps_its_tokens_and_their_order_without_its_cache(name: str, members: Homes) -> None:
    folder = members.folder(HOST)
    tokens = (folder / "inputs/data.tokens").read_bytes()
    shutil.rmtree(folder / "inputs")
    shutil.rmtree(folder.parents[2] / "cache")
    assert members.resumed_alone() == near(RECORDED[name]["losses"])
    assert (folder / "inputs/data.tokens").read_bytes() == tokens


@pytest.mark.parametrize("name", ["three"])
def test_three_members_resume_streaming_deltas(name: str, members: Homes) -> None:
    folders = [members.folder(member) for member in members.run.members]
    before = [settings(folder) for folder in folders]
    assert_stopped_while_streaming(folders)
    assert any(len(choice["shares"]) == 3 for choice in choices(folders[0]))
    stored_step = homes.last_step(folders[0])
    stored_loss = max([loss for kind, _, loss in losses(folders[0]) if kind == "step"][-10:])
    choices_before = len(choices(folders[0]))

    start = partial(members.start, prelude=homes.GIVES_ALL_SAMPLES)
    host = start(HOST, *members.run.words, "--resume", f"--steps={HOSTED_STEPS}")
    until(host, "invitation")
    friends = [start(member, "join", members.folder(member)) for member in members.run.members[1:]]
    together_at = max(until(friend, "step")["step"] for friend in friends)
    while until(host, "step")["step"] <= together_at + 4:
        pass
    summaries = homes.stop(*friends, host)

    resumed = [loss for kind, step, loss in losses(folders[0]) if kind == "step" and step > stored_step]
    assert resumed[0] < 1.05 * stored_loss
    assert all(summary["checkpoint"] and not summary["failures"] for summary in summaries)
    assert min(summary["step"] for summary in summaries) > stored_step
    for settings_before, folder in zip(before, folders, strict=True):
        assert_settings_kept(settings_before, folder)
    together = [choice for choice in choices(folders[0])[choices_before:] if len(choice["shares"]) == 3]
    assert any(choice["mixing"].get("period") == 2 for choice in together)


def newest_checkpoint(folder: Path) -> checkpoint.Found:
    checkpoints = RunFolder(folder).checkpoints
    return checkpoint.find(checkpoints, max(checkpoint.committed(checkpoints)))


def choices(folder: Path) -> list[dict[str, Any]]:
    """How the host has synchronised in each epoch."""
    (log,) = folder.glob(f"events/{HOST}-*.jsonl")
    events = map(json.loads, log.read_text().splitlines())
    return [event for event in events if event["kind"] == "synchronisation"]


def assert_stopped_while_streaming(folders: list[Path]) -> None:
    """Each member has agreed weights, and progress of its own that it has not sent."""
    assert any(choice["mixing"].get("period") == 2 and all(choice["shares"].values()) for choice in choices(folders[0]))
    for folder in folders:
        (shard,) = newest_checkpoint(folder).path.glob("*.safetensors")
        tensors = load_file(shard)
        agreed = {key.removeprefix(AGREED): tensor for key, tensor in tensors.items() if key.startswith(AGREED)}
        assert agreed
        assert any(not tensor.equal(tensors[f"model/{name}"]) for name, tensor in agreed.items())


@pytest.mark.parametrize("name", ["best"])
def test_the_best_step_and_its_evaluation_are_read(name: str, members: Homes) -> None:
    folder = RunFolder(members.folder(HOST))
    assert checkpoint.committed(folder.checkpoints) == [1, 2]
    assert checkpoint.best_step(folder.checkpoints) == 1
    (evaluation,) = results.stored(folder)
    (file,) = folder.evaluations.glob("*/scores.json")
    assert evaluation.model_dump(mode="json", exclude_unset=True) == json.loads(file.read_text())


@pytest.mark.parametrize("name", ["lent"])
def test_a_standing_invitation_is_listed_with_its_machine(name: str, members: Homes) -> None:
    with members.at_home(HOST):
        (loan,) = json.loads(command("borrow", "--list", "--json"))["loans"]
    with members.at_home(FRIEND):
        assert loan["name"] == Invitation.find(Path(homes.STANDING_INVITATION).read_text()).admits.name
    assert [peer.partition("-")[0] for peer in loan["machines"]] == [FRIEND]


@pytest.mark.parametrize("name", ["dataset"])
def test_a_best_model_from_another_member_is_read(name: str, members: Homes) -> None:
    checkpoints = RunFolder(members.folder(FRIEND)).checkpoints
    assert checkpoint.best_step(checkpoints) == 1
    assert [checkpoint.find(checkpoints, step).is_resumable for step in (1, 2)] == [False, True]


@pytest.mark.parametrize("name", ["dataset"])
def test_settings_and_copies_of_datasets_are_read(name: str, members: Homes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay_consent, "is_behind_router", lambda: True)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    with members.at_home(HOST):
        assert relay_consent.with_consent(Elastic(), print).relays == ("public",)
        listed = json.loads(command("cache", "--json"))
        assert listed["limit_bytes"] == 7e9
        assert {"hub-datasets/zoo/sums", "hub-datasets/zoo/clothes"} <= {entry["name"] for entry in listed["entries"]}
        assert cache.last_use("hub-datasets/zoo/sums") is not None

        dataset = dataset_names.parse("zoo/clothes")
        stored = dataset_names.origins_of(map(str, dataset_names.folder_of("zoo/clothes").rglob("train*")))
        copy = copies.fetch(dataset, key="DATA", default_splits=["train"], earlier=stored, fields=["image", "kind"])
        images = find_images([str(copy.path)], None, Path(), mock.Mock(), validates=False)
        assert tuple(image.label for image in images) == homes.IMAGE_CLASSES


def test_a_reward_function_that_an_older_python_has_pickled_is_refused() -> None:
    (file,) = homes.HOMES.glob(f"dataset/{HOST}/shoal_rewards_*.py")
    with pytest.raises(UserError, match=r"pickled by another Python, .* source of its functions"):
        check_python(f"{file.stem}:shortest", file.parent)
