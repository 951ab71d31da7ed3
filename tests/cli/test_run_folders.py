"""A run's folder and its base model are enough to resume, chat and export, and the printed commands do so."""

from __future__ import annotations

import json
import shlex
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from shoal.core.state import checkpoint
from task_jobs import FILMS, QUESTIONS, TEMPLATE, save_model, write_images, write_job, write_records

pytestmark = [pytest.mark.system, pytest.mark.filterwarnings("ignore::shoal.errors.Notice")]

Shoal = Callable[..., Any]
RUN = "runs/job-virtual/1"


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    return tmp_path / "project"


def succeed(shoal: Shoal, *words: object) -> list[dict[str, Any]]:
    ran = shoal(*words, "--json")
    assert ran.status == 0, ran.err
    return [json.loads(line) for line in ran.out.splitlines()]


def train(shoal: Shoal, family: str, records: Any, **more: Any) -> dict[str, Any]:
    save_model(Path("model"), family, num_hidden_layers=1)
    if records:
        write_records(Path("data.jsonl"), records)
    keys = {"model.pretrained": "model", "data.source": "records", "data.files": ["data.jsonl"], "data.held_out": 0}
    keys |= {"data.sequence": 32, "batch.size": 2, "run.steps": 2, "run.sample": 0, "run.log_every": 1}
    write_job(Path(), keys | {key.replace("__", "."): value for key, value in more.items()})
    return succeed(shoal, "simulate", "job.toml", "--workers", 1)[-1]


def test_a_classifier_keeps_its_classes_when_the_data_renames_them(shoal: Shoal, project: Path) -> None:
    train(shoal, "bert", FILMS)
    answer = succeed(shoal, "chat", RUN, "the film was fine")
    names = {"fine": "happy", "dull": "unhappy"}
    write_records(project / "data.jsonl", [film | {"label": names[film["label"]]} for film in FILMS])
    assert succeed(shoal, "chat", RUN, "the film was fine") == answer
    succeed(shoal, "export", RUN)
    assert json.loads(Path(RUN, "export", "config.json").read_text())["id2label"] == {"0": "dull", "1": "fine"}

    refused = shoal("simulate", "job.toml", "--workers", 1, "--resume", "--steps", 3)
    assert refused.status == 2 and "has learned the classes ['dull', 'fine']" in refused.err
    assert succeed(shoal, "simulate", RUN, "--resume", "--steps", 3)[-1]["step"] == 3


def test_an_image_classifier_answers_without_its_images(shoal: Shoal, project: Path) -> None:
    image = shutil.copy(write_images(project / "images", 2)[0], project)
    train(shoal, "vit", None, data__source="images", data__files=["images"])
    shutil.rmtree(project / "images")
    (answer,) = succeed(shoal, "chat", RUN, image)
    assert {each["label"] for each in answer["labels"]} == {"across", "upright"}


@pytest.mark.parametrize("moved", ["project", "run"])
def test_a_moved_run_continues_exactly_without_its_data_template_and_cache(
    shoal: Shoal, project: Path, monkeypatch: pytest.MonkeyPatch, moved: str
) -> None:
    Path("chat.jinja").write_text(TEMPLATE.replace("<s> ", "<s> tree "))
    train(shoal, "llama", QUESTIONS, data__template="chat.jinja", model__adapt__name="lora")
    answer = succeed(shoal, "chat", RUN, "name a fish", "--max-tokens", 3)[0]
    shutil.copytree("runs", "undisturbed")
    expected = succeed(shoal, "simulate", "job.toml", "--workers=1", "--resume", "--steps=4", "--runs=undisturbed")[-1]

    for name in ("data.jsonl", "chat.jinja", "job.toml"):
        Path(name).unlink()
    shutil.rmtree(project.parent / "cache")
    run = Path(RUN)
    if moved == "project":
        monkeypatch.chdir(project.rename(project.with_name("renamed")))
    else:
        run = run.rename(project.parent / "my run")
        monkeypatch.chdir(project.parent)
    again = succeed(shoal, "chat", run, "name a fish", "--max-tokens", 3)[0]
    assert (again["tokens"], again["prompt_tokens"]) == (answer["tokens"], answer["prompt_tokens"])
    succeed(shoal, "export", run, "--merge")
    assert "<s> tree" in (run / "export" / "chat_template.jinja").read_text()
    assert succeed(shoal, "simulate", run, "--resume", "--steps", 4)[-1]["digests"] == expected["digests"]


def test_a_job_file_resumes_with_changed_data_and_with_the_copy_of_missing_data(shoal: Shoal, tiny_job: Path) -> None:
    command = ("simulate", tiny_job, "--workers", 1, "--resume", "--steps")
    succeed(shoal, *command, 2)
    Path("text.txt").write_text("another text, which is also long enough. " * 60)
    assert "the data has changed since that checkpoint" in shoal(*command, 3).out
    Path("text.txt").unlink()
    with pytest.warns(UserWarning, match="text.txt is missing: the run continues with its own copy"):
        resumed = shoal(*command, 4)
    assert resumed.status == 0 and "has changed" not in resumed.out


def test_resume_passes_over_newer_runs_of_other_settings_and_data(shoal: Shoal, tiny_job: Path) -> None:
    Path("other.txt").write_text("another text, which is also long enough. " * 60)
    command = ("simulate", tiny_job, "--workers", 1)
    for setting in ("run.sample=0", "optimizer.lr=0.5", 'data.files=["other.txt"]'):
        succeed(shoal, *command, "--steps", 1, "--set", setting)
    assert succeed(shoal, *command, "--steps", 2, "--resume")[-1]["folder"] == "runs/tiny-virtual/1"
    Path("third.txt").write_text("a third text, which is also long enough. " * 60)
    refused = shoal(*command, "--resume", "--set", 'data.files=["third.txt"]')
    assert refused.status == 2 and "data.files: the checkpoint was trained with ['other.txt']" in refused.err


@pytest.mark.parametrize(
    "settings",
    [
        ("--workers=3", "--set=mixing.name=gossip", "--set=mixing.topology=ring"),
        ("--workers=2", "--set=mixing.name=auto"),
        ("--workers=2", "--set=plan.name=even", "--set=model.args.layers=2"),
        ("--workers=2", "--recipe=fedavg"),
    ],
)
def test_the_printed_commands_continue_their_own_run(shoal: Shoal, tiny_job: Path, settings: tuple[str, ...]) -> None:
    command = ("simulate", tiny_job, "--runs", "my runs", "--steps", 2, *settings)
    first = succeed(shoal, *command)[-1]
    succeed(shoal, *command)
    resumed = succeed(shoal, *shlex.split(first["next"][0])[1:])[-1]
    assert (resumed["folder"], resumed["step"], resumed["workers"]) == (first["folder"], 4, first["workers"])
    succeed(shoal, *shlex.split(resumed["next"][1])[1:])


@pytest.mark.parametrize("setting", ["run.keep=1", "run.on_failure=continue"])
def test_a_replay_that_would_be_refused_is_not_suggested(shoal: Shoal, tiny_job: Path, setting: str) -> None:
    command = ("simulate", tiny_job, "--workers", 1, "--resume", "--set", setting, "--steps")
    succeed(shoal, *command, 2, "--set", "run.checkpoint_every=1", "--set", "run.keep=2")
    checkpoint.withdraw(Path("runs/tiny-virtual/1/checkpoints"), 2)  # a finished model would stay
    assert succeed(shoal, *command, 3)[-1]["next"] == ["shoal simulate runs/tiny-virtual/1 --resume --steps 6"]


def test_a_base_model_that_has_moved_is_named_in_the_stored_job(shoal: Shoal, project: Path) -> None:
    train(shoal, "llama", QUESTIONS, model__adapt__name="lora")
    Path("model").rename("base")
    refused = shoal("export", RUN)
    assert refused.status == 2 and f"{RUN}/job.toml: model.pretrained: the base model is no longer at" in refused.err
    stored = Path(RUN, "job.toml")
    stored.write_text(stored.read_text().replace('pretrained = "model"', 'pretrained = "base"'))
    succeed(shoal, "export", RUN)
    succeed(shoal, "simulate", RUN, "--resume", "--steps", 3)


def test_the_printed_export_keeps_an_earlier_one_and_names_a_worker_if_needed(shoal: Shoal, project: Path) -> None:
    train(shoal, "llama", QUESTIONS, model__adapt__name="lora", mixing__name="none")
    summary = succeed(shoal, "simulate", "job.toml", "--workers", 2)[-1]
    for _ in range(2):
        chat, export, resume = (shlex.split(command)[1:] for command in summary["next"])
        succeed(shoal, *chat, "name a fish", "--max-tokens", 1)
        succeed(shoal, *export)
        summary = succeed(shoal, *resume)[-1]
    assert len([*Path(summary["folder"]).glob("export*/adapter_model.safetensors")]) == 2


def test_files_after_the_first_of_data_are_not_dropped(shoal: Shoal, project: Path) -> None:
    for name in ("a.txt", "b.txt"):
        Path(name).write_text("text")
    (project / RUN / "network").mkdir(parents=True)
    refused = shoal("join", RUN, "--data", "a.txt", "b.txt")
    assert refused.status == 2 and "this path would not be used, got 'b.txt'" in refused.err
