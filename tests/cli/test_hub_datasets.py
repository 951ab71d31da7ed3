"""DATA names a dataset on a local Hub, which the real `datasets` and `huggingface_hub` libraries read."""

import io
import json
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path

import datasets
import huggingface_hub
import pytest

import hub_repositories
from cli.test_joining import machines, started, until, until_each
from shoal import job as jobs
from shoal.data.hub_datasets import copies, names, source
from shoal.errors import Notice
from shoal.utils.installation import install_command
from task_jobs import QUESTIONS, save_model, write_images, write_records

__all__ = ["machines", "started"]
pytestmark = [pytest.mark.system, pytest.mark.filterwarnings("ignore::shoal.errors.Notice")]
CONFIGURATIONS = b"""---
configs:
- config_name: sea
  data_files:
  - {split: train, path: sea/train.jsonl}
  - {split: test, path: sea/test.jsonl}
- config_name: river
  data_files:
  - {split: upstream, path: river/upstream.jsonl}
---
"""
OTHERS = [{"question": f"name a {'very ' * number}tree", "answer": "oak ."} for number in range(4)]


def lines(records):
    return "".join(json.dumps(record) + "\n" for record in records).encode()


def parquet(dataset):
    buffer = io.BytesIO()
    dataset.to_parquet(buffer, batch_size=2)
    return buffer.getvalue()


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    folder = tmp_path_factory.mktemp("models")
    for family in ("llama", "bert", "vit"):
        save_model(folder / family, family, num_hidden_layers=1)
    return folder


@pytest.fixture
def hub(models, tmp_path, monkeypatch, capsys):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    for model in models.iterdir():
        Path(model.name).symlink_to(model)
    with hub_repositories.serving(tmp_path / "cache", monkeypatch) as server:
        server.add("zoo/fish", {"train.jsonl": lines(QUESTIONS), "test.jsonl": lines(OTHERS)})
        files = {"sea/train.jsonl": QUESTIONS, "sea/test.jsonl": OTHERS[:2], "river/upstream.jsonl": OTHERS}
        server.add("zoo/waters", {"README.md": CONFIGURATIONS} | {name: lines(each) for name, each in files.items()})
        capsys.readouterr()
        yield server


@pytest.fixture
def guess(shoal, capsys):
    """The settings of a dry run."""

    def run(*arguments):
        capsys.readouterr()
        ran = shoal("finetune", *arguments, "--dry-run", "--json")
        assert ran.status == 0, ran.err
        return {each["key"]: each["value"] for each in json.loads(ran.out)["settings"]}

    return run


def records_in(paths):
    return [json.loads(line) for path in paths for line in Path(path).read_text().splitlines()]


def refusal(shoal, *arguments):
    ran = shoal("finetune", "llama", *arguments, "--dry-run")
    assert ran.status == 2 and ran.err.count("\n") == 1, ran.err
    return ran.err


def go_offline(monkeypatch):
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)


def test_a_run_keeps_its_commit_from_training_to_the_model_card(shoal, hub, guess, tmp_path, monkeypatch):
    commit = hub.repositories["zoo/fish"].head
    command = ["finetune", "llama", "zoo/fish", "--validation", "zoo/fish:test", "--set", "run.sample=0"]
    ran = shoal(*command, "--steps", 2)
    assert ran.status == 0, ran.err
    assert f"zoo/fish@{commit}:default:train" in ran.out

    hub.repositories["zoo/fish"].commit({"train.jsonl": lines(OTHERS), "test.jsonl": lines(QUESTIONS)})
    assert records_in(guess("llama", "zoo/fish")["data.files"]) == OTHERS
    shutil.rmtree(tmp_path / "cache")
    assert records_in(guess(*command[1:], "--resume")["data.files"]) == QUESTIONS

    go_offline(monkeypatch)
    hub.requests.clear()
    ran = shoal(*command, "--steps", 3, "--resume")
    assert ran.status == 0, ran.err
    assert [path.name for path in Path("runs/fish").iterdir()] == ["1"]
    assert json.loads(Path("runs/fish/1/summary.json").read_text())["step"] == 3
    job = jobs.load("runs/fish/1/job.toml")
    assert records_in(job.data.files) == QUESTIONS and records_in(job.data.validation) == OTHERS

    ran = shoal("evaluate", "runs/fish", "zoo/fish", "--max-tokens", 1)
    assert ran.status == 0 and f"zoo/fish@{commit}:default:test" in ran.out, ran.err
    assert shoal("export", "runs/fish").status == 0
    card = huggingface_hub.ModelCard.load("runs/fish/1/export/README.md")
    assert card.data.datasets == ["zoo/fish"] and f"| dataset | `zoo/fish@{commit}:default:train` |" in card.text
    assert str(tmp_path) not in card.content and not hub.requests


def test_a_name_selects_a_configuration_a_split_records_and_a_revision(hub, guess):
    first = hub.repositories["zoo/waters"].head
    with pytest.warns(Notice, match="to evaluate on it, write --validation zoo/waters:sea:test$"):
        chosen = guess("llama", "zoo/waters:sea")
    assert chosen["name"] == "waters" and records_in(chosen["data.files"]) == QUESTIONS

    hub.repositories["zoo/waters"].commit(hub.repositories["zoo/waters"].files | {"river/upstream.jsonl": b"{}"})
    chosen = guess("llama", f"zoo/waters@{first[:7]}:river:upstream:3", "--validation", "zoo/waters:river:upstream:3-9")
    assert records_in(chosen["data.files"]) == OTHERS[:3] and records_in(chosen["data.validation"]) == OTHERS[3:]
    (pinned,) = names.origins_of(chosen["data.validation"])
    assert str(pinned) == f"zoo/waters@{first}:river:upstream:3-9"


def test_a_new_run_takes_the_cached_copy_without_the_hub(shoal, hub, guess, monkeypatch):
    files = guess("llama", "zoo/fish")["data.files"]
    monkeypatch.setattr(source, "ANSWER_S", 0.2)
    hub.silent_on = "GET"
    with pytest.warns(Notice, match="using the cached copy"):
        assert guess("llama", "zoo/fish")["data.files"] == files
    assert "the Hugging Face Hub cannot be reached" in refusal(shoal, "zoo/fish:test")
    go_offline(monkeypatch)
    assert guess("llama", "zoo/fish")["data.files"] == files
    assert "no such file or folder here, and the dataset is not in the cache" in refusal(shoal, "zoo/waters")


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("zoo/waters", "its configurations are sea, river: write e.g. zoo/waters:sea\n"),
        ("zoo/waters:lake:train", "no such configuration"),
        ("zoo/waters:river", "its splits are upstream: write e.g. zoo/waters:river:upstream\n"),
        ("zoo/fish:dev", "no such split, got 'zoo/fish:dev'; its splits are train, test"),
        ("zoo/fish:100-200", "there are no records"),
        ("zoo/fish:train[:3]", "zoo/fish:train:1000 has the first 1,000 records"),
        ("zoo/fish@v9", "no such revision"),
        ("zoo/unknown", "no such file or folder here, and no such dataset on the Hugging Face Hub"),
        ("zoo/private", "for a private one run `hf auth login`"),
        ("zoo/gated", "this dataset is gated"),
        ("zoo/script", "Shoal runs no code from the Hub"),
        ("zoo/empty", "the datasets library cannot read it"),
        ("zoo/damaged", "the datasets library cannot read it"),
    ],
)
def test_a_dataset_that_cannot_be_used_gives_one_line(shoal, hub, name, message):
    files = {"train.jsonl": lines(QUESTIONS)}
    hub.add("zoo/private", files, is_private=True)
    hub.add("zoo/gated", files, is_gated=True)
    hub.add("zoo/script", files | {"script.py": b"open('ran', 'w')"})
    hub.add("zoo/empty", {".gitattributes": b""})
    hub.add("zoo/damaged", {"train.parquet": b"no Parquet"})
    assert message in refusal(shoal, name) and not Path("ran").exists()


def test_a_token_opens_a_private_and_gated_dataset(hub, guess, monkeypatch):
    hub.add("zoo/private", {"train.jsonl": lines(QUESTIONS)}, is_private=True, is_gated=True)
    monkeypatch.setenv("HF_TOKEN", hub_repositories.READ_TOKEN)
    assert records_in(guess("llama", "zoo/private")["data.files"]) == QUESTIONS


def test_local_paths_win_and_misspelt_ones_ask_no_hub(shoal, hub, guess):
    assert "no file matches" in refusal(shoal, "data/fish.jsnol")
    Path("zoo/fish").mkdir(parents=True)
    write_records(Path("zoo/fish/a.jsonl"), OTHERS)
    assert guess("llama", "zoo/fish")["data.files"] == ["zoo/fish"]
    assert "no file matches" in refusal(shoal, "zoo/fihs")
    assert "a local path has no revision" in refusal(shoal, "zoo/fish:train")
    assert not hub.requests


def test_a_missing_library_is_named_with_its_installation(shoal, hub, monkeypatch):
    monkeypatch.setitem(sys.modules, "datasets", None)
    error = refusal(shoal, "zoo/fish")
    assert "need the datasets library" in error and error.split("; ")[1].split() == install_command("datasets").split()


def classes_of(shoal, capsys, *arguments):
    capsys.readouterr()
    ran = shoal("data", *arguments, "--json", "--set", "data.held_out=0")
    assert ran.status == 0, ran.err
    return [(name, counts["training"]) for name, counts in json.loads(ran.out)["classes"].items()]


def test_labels_keep_their_names_and_their_order(shoal, hub, capsys):
    films = datasets.Dataset.from_dict({"text": ["dull", "fine", "very fine", "oak"], "label": [0, 1, 1, -1]})
    films = films.cast_column("label", datasets.ClassLabel(names=["worse", "better"]))
    hub.add("zoo/films", {"data/train-00000-of-00001.parquet": parquet(films)})
    assert classes_of(shoal, capsys, "bert", "zoo/films") == [("worse", 1), ("better", 2)]


def test_a_stored_run_keeps_the_name_of_its_copy_which_no_new_run_takes(hub, monkeypatch):
    records = [{"answer": {"x": 1}}, {"answer": {"y": 2}}]
    hub.add("zoo/calls", {"train.parquet": parquet(datasets.Dataset.from_list(records))})
    fetch = partial(copies.fetch, names.parse("zoo/calls"), key="DATA", default_splits=["train"])
    present = fetch()
    stored_path = present.path.with_name("train.jsonl")
    rebuilt = fetch(earlier=names.origins_of([str(stored_path)]))
    assert rebuilt.path == stored_path and records_in([stored_path]) == records
    present.path.unlink()
    go_offline(monkeypatch)
    with pytest.raises(source.Unreachable):
        fetch()


def test_images_in_parquet_are_classified_by_the_chosen_column(shoal, hub, capsys, tmp_path):
    images = [{"bytes": path.read_bytes(), "path": path.name} for path in write_images(tmp_path / "images", 2)]
    columns = {"img": images, "fine": [0, 0, 0, 1], "coarse": [0, 0, 1, 1]}
    features = datasets.Features(
        img=datasets.Image(),
        fine=datasets.ClassLabel(names=["T-shirt / top", "Coat"]),
        coarse=datasets.ClassLabel(names=["up", "down"]),
    )
    hub.add("zoo/clothes", {"train.parquet": parquet(datasets.Dataset.from_dict(columns, features))})
    assert "it is not clear which is the class of an image" in shoal("data", "vit", "zoo/clothes").err
    for label, counts in (("fine", [("T-shirt / top", 3), ("Coat", 1)]), ("coarse", [("up", 2), ("down", 2)])):
        assert classes_of(shoal, capsys, "vit", "zoo/clothes", "--set", f'data.fields=["img","{label}"]') == counts
    pinned = names.origins_of(map(str, names.folder_of("zoo/clothes").rglob("train*")))
    assert {copy.fields for copy in pinned} == {("img", "fine"), ("img", "coarse")}


def test_a_repository_of_image_folders_is_trained_on_and_evaluated(shoal, hub, tmp_path):
    root = tmp_path / "images"
    paths = [*write_images(root / "train", 3), *write_images(root / "test", 1, seed=1)]
    hub.add("zoo/stripes", {path.relative_to(root).as_posix(): path.read_bytes() for path in paths})
    ran = shoal("finetune", "vit", "zoo/stripes", "--validation", "zoo/stripes", "--steps", 1)
    assert ran.status == 0, ran.err
    job = jobs.load("runs/stripes/1/job.toml")
    copied = {path.read_bytes() for path in Path(job.data.files[0]).glob("*/*.png")}
    assert job.data.labels == ["across", "upright"] and copied == {path.read_bytes() for path in paths[:6]}
    ran = shoal("evaluate", "runs/stripes", "zoo/stripes", "--json")
    assert ran.status == 0, ran.err
    assert len(Path(json.loads(ran.out)["predictions"]).read_text().splitlines()) == 2


def test_a_dataset_cannot_name_an_image_of_this_machine(shoal, hub, tmp_path):
    paths = write_images(tmp_path / "images", 1)
    dataset = datasets.Dataset.from_dict({"image": [*map(str, paths)], "label": ["a", "b"]})
    hub.add("zoo/paths", {"train.parquet": parquet(dataset.cast_column("image", datasets.Image()))})
    assert "record 1 has an image that is not on the Hub" in shoal("data", "vit", "zoo/paths").err


def test_a_new_process_finds_the_hub_and_exits_after_a_part_of_a_stream(hub):
    hub.add("zoo/long", {"train.parquet": parquet(datasets.Dataset.from_list(QUESTIONS * 20))})
    command = [sys.executable, "-m", "shoal", "data", "llama", "zoo/long:5", "--json", "--set", "data.held_out=0"]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=280, check=False)
    assert ran.returncode == 0, ran.stderr
    assert json.loads(ran.stdout)["sizes"]["training"] == 5


def test_a_friend_without_the_hub_gets_the_records_from_the_run(machines, hub, models, started):
    host = machines("host")
    friend = machines("friend")
    friend.environment["HF_HUB_OFFLINE"] = "1"
    options = ("--host", "--name", "host", "--steps", 10**6, "--set", "run.sample=0", "--json")
    started.append(hosting := host.start("finetune", models / "llama", "zoo/fish", *options))
    reports = until_each(hosting, "invitation", "start")
    hub.requests.clear()
    started.append(joining := friend.start("join", reports["invitation"]["invitation"], "--name", "friend", "--json"))
    assert until(joining, "step")["loss"] > 0 and not hub.requests
    (copy,) = friend.home.glob("runs/fish-open/1/inputs/data.tokens")
    assert copy.read_bytes() == (host.home / copy.relative_to(friend.home)).read_bytes()
