"""Which data `shoal pretrain` and `shoal finetune` read as a sharded corpus, and which they refuse."""

import json
import shutil
from pathlib import Path

import huggingface_hub
import numpy as np
import pytest

import hub_repositories
from hub_repositories import parquet_files
from resumed_jobs import repeated_finetuning, store
from shoal import job as jobs
from shoal.core import loading
from shoal.data.shards import survey
from shoal.data.shards.readers import pieces_of
from shoal.errors import Notice, UserError
from shoal.launcher.internal.requests import repeated
from shoal.launcher.spec import LaunchSpec, PretrainSource
from shoal.preparation import corpus_choices, finetuning
from shoal.preparation.choices.corpus import choose_corpus, has_ready_tokens
from shoal.preparation.choices.draft import Draft
from shoal.preparation.pretraining.choice import typed_draft
from shoal.utils import toml
from shoal.utils.files import Source
from task_jobs import FILMS, QUESTIONS, save_model, write_images, write_records

pytestmark = [pytest.mark.system, pytest.mark.filterwarnings("ignore::shoal.errors.Notice")]
PROSE = "the cod swims . the oak grows . "
TEXTS = [PROSE * (10 + number) for number in range(40)]
IDS = np.random.default_rng(0).integers(4, 20, 2000).astype("<u2")


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    folder = tmp_path_factory.mktemp("models")
    for family in ("llama", "bert"):
        save_model(folder / family, family, num_hidden_layers=1)
    return folder


@pytest.fixture(autouse=True)
def home(models, tmp_path, monkeypatch, capsys):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    for model in models.iterdir():
        Path(model.name).symlink_to(model)
    capsys.readouterr()


@pytest.fixture
def hub(tmp_path, monkeypatch):
    with hub_repositories.serving(tmp_path / "cache", monkeypatch) as server:
        server.add("zoo/web", parquet_files(TEXTS, files=2, rows_per_group=5))
        yield server


def for_pretraining(*data):
    draft = Draft(Source.parse(toml.dumps({"data": {"files": [*data]}}), file=""))
    choose_corpus(draft)
    return draft.job()


def for_finetuning(*data, overrides=(), model="llama"):
    settings = finetuning.choose(model, data, overrides, trains=False)
    return {setting.key: setting.value for setting in settings}


def write(files):
    for name, content in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_bytes(content.encode() if isinstance(content, str) else content.tobytes())


@pytest.mark.parametrize(
    ("record", "fields"),
    [
        ({"id": 1, "url": "a.org", "text": "cod", "label": "fish"}, None),
        ({"title": "cod", "body": PROSE * 3}, ["body"]),
        ({"output": "cod", "input": "", "instruction": "name a fish"}, None),
        ({"dialogue": [{"role": "user", "content": "name a fish"}]}, ["dialogue"]),
        ({"input_ids": [4, 5], "attention_mask": [1, 1], "labels": [4, 5]}, ["input_ids", "attention_mask"]),
        ({"input_ids": [4, 5], "text": "cod"}, None),
    ],
)
def test_pretraining_finds_the_text_of_records(record, fields):
    write_records(Path("a.jsonl"), [record] * 3)
    job = for_pretraining("a.jsonl")
    assert (job.data.source, job.data.fields) == ("shards", fields)
    assert has_ready_tokens(job) == ("attention_mask" in record)


def test_pretraining_matches_names_and_marks_for_each_record():
    first = [{"header": 1}, *({"text": text} for text in TEXTS * 3)]
    later = [{"Text": "cod"}, {"content": "oak"}, {"text": "fish", "train": False}]
    write({"texts/README.md": PROSE, "texts/make.py": "print()"})
    write_records(Path("texts/a.jsonl"), first + later)
    write_records(Path("texts/b.csv"), [{"content": "swims"}])
    job = for_pretraining("texts")
    found = survey(job.data.files, job.base, fields=job.data.fields, held_out=0.0)
    parts = [part for each in found.train for part in each.shard.parts]
    read = [piece.content.decode() for part in parts for piece in pieces_of(part, found.reading)]
    assert sorted(read) == sorted([*TEXTS * 3, "cod", "oak", "swims"])


def test_pretraining_refuses_data_without_text():
    write_records(Path("iris.csv"), [{"length": 5.1, "species": "setosa"}] * 3)
    with pytest.raises(UserError, match=r'iris\.csv has "length", "species", and none is clearly a text'):
        for_pretraining("iris.csv")
    write_images(Path("pictures"), 2)
    with pytest.raises(UserError, match="these are images"):
        for_pretraining("pictures")


def test_project_is_read_without_its_environment():
    write({f"code/{number}.js": text for number, text in enumerate(TEXTS)})
    write({"code/package.json": '{"name": "cod"}', "code/.gitignore": "venv/", "code/venv/a.py": "import os"})
    job = for_pretraining("code")
    assert job.data.fields is None and not has_ready_tokens(job)
    assert sum(each.count for each in loading.load_corpus(job).accounting.kept.values()) == len(TEXTS) + 1


def test_a_resumed_finetuning_keeps_its_source():
    write({"code/a.py": PROSE * 100})
    stored = finetuning.chosen_job(finetuning.choose("llama", ["code"], ["data.source=files"], trains=False))
    store(stored)
    assert repeated_finetuning("llama", "code").job.data == stored.data


@pytest.mark.parametrize(
    "command",
    [
        ("pretrain", "notes", "--size=60k", "--steps=2", "--card=4090", "--dry-run"),
        ("finetune", "bert", "notes", "--dry-run"),
        ("data", "llama", "notes"),
    ],
)
def test_commands_that_do_not_train_name_every_omission(shoal, command):
    write(dict.fromkeys(("notes/a.txt", "notes/copy.txt"), " ".join(TEXTS)))
    write({"notes/.gitignore": "*.log", "notes/b.log": "oak"})
    with pytest.warns(Notice) as notices:
        ran = shoal(*command)
    said = ran.out + "".join(str(notice.message) for notice in notices)
    assert ran.status == 0, ran.err
    assert 'left out notes/b.log: ignored by "*.log"' in said and "a copy of another (copy.txt)" in said


def test_ignored_records_beside_a_script_are_neither_read_nor_passed_over():
    write({"set/prepare.py": "import os", "set/.gitignore": "*.jsonl"})
    write_records(Path("set/a.jsonl"), [{"text": text} for text in TEXTS])
    with pytest.raises(UserError, match=r"to learn the records, type `shoal pretrain set/a\.jsonl`"):
        for_pretraining("set")


def test_ignored_arrays_of_nanogpt_are_found_but_do_not_displace_a_named_text():
    write({"set/train.bin": IDS, "set/prepare.py": "import os", "set/.gitignore": "*.bin", "club/a.txt": PROSE})
    assert for_pretraining("set").data.files == ["set/train.bin"]
    with pytest.raises(UserError, match=r"a\.txt would be left out"):
        for_pretraining("set/train.bin", "club")


@pytest.mark.parametrize("data", [["set"], ["set/train.bin"], ["set/train.bin", "set/val.bin"]])
def test_folder_of_nanogpt_gives_its_two_splits(data):
    write({"set/train.bin": IDS, "set/val.bin": IDS[:300], "set/input.txt": PROSE, "set/prepare.py": "import os"})
    job = for_pretraining(*data)
    assert (job.data.files, job.data.validation) == (["set/train.bin"], ["set/val.bin"]) and has_ready_tokens(job)


def test_numbered_arrays_are_named_by_a_glob_and_characters_by_their_text():
    names = ["web_train_001", "web_train_002", "web_val_000", "code_val_000"]
    write({f"set/{name}.bin": IDS[number:] for number, name in enumerate(names)})
    job = for_pretraining("set/web_train*")
    assert (job.data.files, job.data.validation) == (["set/web_train*"], ["set/web_val_000.bin"])
    assert for_pretraining("set").data.files == ["set/web_train_*.bin"]
    write({"set/meta.pkl": IDS, "set/input.txt": PROSE})
    assert not has_ready_tokens(for_pretraining("set"))
    with pytest.raises(UserError, match=r"meta\.pkl suggests that the ids are those of single characters"):
        for_pretraining("set/web_train*")


def test_finetune_trains_on_ready_tokens_and_resumes(shoal):
    write({"set/train.bin": IDS, "set/val.bin": IDS[:300]})
    for steps in (2, 3):
        ran = shoal("finetune", "llama", "set", "--steps", steps, "--resume", "--set", "run.sample=0")
        assert ran.status == 0, ran.err
    assert json.loads(Path("runs/set/1/summary.json").read_text())["step"] == 3
    corpus = loading.load_corpus(jobs.load("runs/set/1/job.toml"))
    assert corpus.held_out.tokens.tolist() == IDS[:300].tolist() and corpus.index.tokens == len(IDS)


def test_pretrain_needs_the_tokenizer_of_ready_tokens(shoal):
    write({"train.bin": np.tile(IDS, 20), "val.bin": IDS})
    command = ("pretrain", "train.bin", "--size", "60k", "--steps", 2, "--set", "run.sample=0")
    ran = shoal(*command)
    assert ran.status == 2 and ran.err.startswith("shoal: --tokenizer: "), ran.err
    ran = shoal(*command, "--tokenizer", "llama")
    assert ran.status == 0, ran.err
    assert jobs.load("runs/train/1/job.toml").data.validation == ["val.bin"]


def test_finetune_takes_records_of_ids_only_for_a_text_generator():
    write_records(Path("a.jsonl"), [{"input_ids": row.tolist()} for row in IDS.reshape(20, -1)])
    chosen = for_finetuning("a.jsonl")
    assert (chosen["data.source"], chosen["data.fields"]) == ("shards", ["input_ids"])
    with pytest.raises(UserError, match="these are ready tokens"):
        for_finetuning("a.jsonl", model="bert")


@pytest.mark.parametrize("options", [(), ("--dry-run", "--set", 'model.fresh=["*"]')])
def test_folder_without_weights_is_refused_with_the_way_to_a_new_model(shoal, options):
    shutil.copytree("llama", "empty", ignore=shutil.ignore_patterns("*.safetensors"))
    write({"a.txt": PROSE * 200})
    ran = shoal("finetune", "empty", "a.txt", *options)
    assert ran.status == 2 and "`shoal pretrain DATA --tokenizer empty`" in ran.err and not [*Path().glob("*.toml")]


@pytest.mark.parametrize(
    ("records", "large_bytes", "source"),
    [
        ([{"text": text, "url": "a.org"} for text in TEXTS], 1000, "shards"),
        ([{"text": text} for text in TEXTS], 10**6, "records"),
        ([{"text": text, "weight": 1} for text in TEXTS], 1000, "records"),
        (QUESTIONS, 10, "records"),
        (FILMS, 10, "records"),
    ],
)
def test_finetune_shards_only_many_records_of_raw_text(monkeypatch, records, large_bytes, source):
    monkeypatch.setattr(corpus_choices, "LARGE_BYTES", large_bytes)
    write_records(Path("a.jsonl"), records)
    assert for_finetuning("a.jsonl")["data.source"] == source


def test_pretraining_pins_a_dataset_and_a_resumed_run_needs_no_hub(hub, monkeypatch):
    job = for_pretraining("zoo/web:30")
    assert job.data.files == [f"zoo/web@{hub.repositories['zoo/web'].head}:default:train:30"]
    assert job.data.fields is None and not has_ready_tokens(job)
    hub.repositories["zoo/web"].commit(parquet_files([[4, 5]], files=1, rows_per_group=5, column="input_ids"))
    assert has_ready_tokens(for_pretraining("zoo/web"))
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
    store(job.with_values({"name": "web"}))
    spec = LaunchSpec(source=PretrainSource(data=("zoo/web:30",)), resume=True)
    assert repeated(spec, typed_draft(["zoo/web:30"], []), {}).job.data == job.data


def test_dataset_that_cannot_be_read_in_parts_is_copied(hub):
    hub.add("zoo/lines", {"train.txt": "\n".join(TEXTS).encode()})
    job = for_pretraining("zoo/lines")
    assert job.data.source == "shards" and len(Path(job.data.files[0]).read_text().splitlines()) == len(TEXTS)


def test_finetune_reads_much_raw_text_on_the_hub_and_resumes_offline(shoal, hub, monkeypatch):
    monkeypatch.setattr(corpus_choices, "LARGE_BYTES", 1000)
    name = f"zoo/web@{hub.repositories['zoo/web'].head}:default:train"
    for steps in (2, 3):
        ran = shoal("finetune", "llama", "zoo/web", "--steps", steps, "--resume", "--set", "run.sample=0")
        assert ran.status == 0, ran.err
        monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
        hub.forbidden = "/"
    assert json.loads(Path("runs/web/1/summary.json").read_text())["step"] == 3
    assert jobs.load("runs/web/1/job.toml").data.files == [name]
    assert shoal("export", "runs/web").status == 0
    assert f"| dataset | `{name}` |" in Path("runs/web/1/export/README.md").read_text()
