"""What `shoal finetune` makes of a model and its data, what it shows of that, and when it asks instead."""

import json
import re
import shlex
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from resumed_jobs import repeated_finetuning, store
from shoal import job as jobs
from shoal.core import loading
from shoal.data.tasks.images import decode_image
from shoal.errors import Notice
from shoal.integrations import in_memory
from shoal.preparation import finetuning, job_writing
from shoal.preparation.choices import sequence
from task_jobs import FILMS, QUESTIONS, save_model, write_images, write_records

pytestmark = [pytest.mark.system, pytest.mark.filterwarnings("ignore:data. ")]
PROSE = "the cod swims . the oak grows . "


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    folder = tmp_path_factory.mktemp("models")
    for family in ("llama", "bert", "vit", "t5"):
        save_model(folder / family, family)
    return folder


@pytest.fixture(autouse=True)
def home(models, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    for model in models.iterdir():
        (tmp_path / model.name).symlink_to(model)
    capsys.readouterr()
    return tmp_path


@pytest.fixture
def guess(shoal):
    """The JSON line of a dry run, with its settings as a table."""

    def run(*arguments):
        ran = shoal("finetune", *arguments, "--dry-run", "--json")
        assert ran.status == 0, ran.err
        line = json.loads(ran.out)
        return line | {each["key"]: each["value"] for each in line["settings"]}

    return run


@pytest.fixture
def readings(shoal, guess):
    """The guesses of the commands that a refusal lists."""

    def run(*arguments):
        ran = shoal("finetune", *arguments, "--dry-run")
        assert ran.status == 2 and ran.err.count("\n") == 1 and not [*Path().glob("*.toml")], ran.err
        return [guess(*shlex.split(command)) for command in re.findall("`shoal finetune (.*?)`", ran.err)]

    return run


def saved(name, records):
    Path(name).parent.mkdir(exist_ok=True)
    write_records(Path(name), records)
    return name


def learned(line):
    texts = line["samples"][0]["texts"].values()
    return [" ".join(part["text"].strip() for part in parts if part["learned"]) for parts in texts]


def notes(line):
    with pytest.warns(Notice):
        return " ".join(loading.load_corpus(jobs.load(line["file"])).accounting.notes)


def with_fields(**fields):
    return [{"question": each["question"], **fields} for each in QUESTIONS]


def test_sample_and_classes_are_shown_before_training(shoal):
    ran = shoal("finetune", "llama", saved("fish.jsonl", QUESTIONS), "--dry-run")
    assert "name a" in ran.out and re.search(r"⟦ ?(a )+cod \. </s>⟧", ran.out)
    ran = shoal("finetune", "bert", saved("films.csv", [*FILMS, {"text": "a film", "label": "dul"}]), "--dry-run")
    assert 'classes: "dull" 3, "fine" 3, "dul" 1' in ran.out


@pytest.mark.parametrize("arguments", [("bert", "films.csv"), ("films.csv", "bert")])
def test_data_command_takes_a_model_and_its_data(shoal, arguments):
    saved("films.csv", FILMS)
    report = json.loads(shoal("data", *arguments, "--json", "--set", "data.held_out=0").out)
    assert report["classes"] == {name: {"training": 3, "held_out": 0} for name in ("dull", "fine")}
    assert not [*Path().glob("*.toml")]
    assert "shoal data MODEL films.csv" in shoal("data", "films.csv").err


@pytest.mark.parametrize("given", [(), ("--set", 'data.fields=["question", "chosen_response", "rejected_response"]')])
def test_preferences_under_other_names_are_trained_with_dpo(guess, given):
    line = guess("llama", saved("a.jsonl", with_fields(chosen_response="cod", rejected_response="oak")), *given)
    assert line["model.task"] == "dpo" and learned(line) == ["cod </s>", "oak </s>"]


def test_preference_format_of_openai(guess):
    outputs = {"preferred_output": "cod", "non_preferred_output": "oak"}
    answers = {name: [{"role": "assistant", "content": text}] for name, text in outputs.items()}
    records = [{"input": {"messages": [{"role": "user", "content": each["question"]}]}} | answers for each in QUESTIONS]
    line = guess("llama", saved("a.jsonl", records))
    assert line["model.task"] == "dpo" and learned(line) == ["cod </s>", "oak </s>"]
    assert "fish" in line["samples"][0]["texts"]["chosen"][0]["text"]


def test_pairs_that_are_too_long_count_towards_the_length(guess):
    records = [{"prompt": "fish " * length, "chosen": "cod", "rejected": "oak"} for length in (1, 2, 3, 3000)]
    assert guess("llama", saved("a.jsonl", records))["data.sequence"] == sequence.USUAL


@pytest.mark.parametrize(
    "record",
    [
        {"text": "name a fish", "response": "cod"},
        {"text": "name a fish", "summary": "cod"},
        {"source": "name a fish", "target": "cod"},
        {"text": "name a fish cod", "input": "name a fish", "output": "cod"},
        {"messages": [{"role": "user", "content": "name a fish"}], "response": "cod"},
    ],
)
def test_evident_answer_is_learned(guess, record):
    assert learned(guess("llama", saved("a.jsonl", [record]))) == ["cod </s>"]


def test_label_that_would_be_ignored_gives_both_commands(readings):
    records = [{"text": film["text"], "category": film["label"]} for film in FILMS]
    assert [line["model.task"] for line in readings("llama", saved("my films.csv", records))] == [
        "classification",
        "causal-lm",
    ]


@pytest.mark.parametrize("second", ["solution", "response"])
def test_two_answers_give_a_command_each(readings, second):
    lines = readings("llama", saved("a.jsonl", with_fields(answer="cod", **{second: "oak"})))
    assert [learned(line) for line in lines] == [["cod </s>"], ["oak </s>"]]


def test_two_unknown_texts_give_both_directions(readings):
    lines = readings("llama", saved("a.csv", [{"english": "cod", "german": "oak"}]))
    assert [learned(line) for line in lines] == [["oak </s>"], ["cod </s>"]]


def test_folder_of_records_and_notes_gives_both_commands(readings, guess):
    saved("all/pairs.jsonl", QUESTIONS)
    Path("all/README.md").write_text(PROSE)
    for number in range(4):
        Path(f"all/{number}.md").write_text(PROSE * (50 + number))
    records, notes = readings("llama", "all")
    assert (records["data.source"], notes["data.source"], notes["data.files"]) == ("records", "shards", ["all/**/*.md"])
    for number in range(4):
        Path(f"all/{number}.md").unlink()
    assert guess("llama", "all")["data.source"] == "records"


def write_sources(suffix):
    Path("code/src").mkdir(parents=True)
    Path("code/README.md").write_text(PROSE)
    for number in range(5):
        Path(f"code/src/{number}{suffix}").write_text(PROSE * (50 + number), "utf-8-sig" if number % 2 else "utf-8")


@pytest.mark.parametrize("suffix", [".js", ""])
def test_source_files_of_any_language_beside_a_table_give_both_commands(readings, suffix):
    write_sources(suffix)
    saved("code/pairs.csv", QUESTIONS)
    records, text = readings("llama", "code")
    assert (records["data.source"], records["data.files"]) == ("records", ["code/pairs.csv"])
    assert text["data.files"] == (["code/**/*.js"] if suffix else [f"code/src/{number}" for number in range(5)])


def test_settings_of_a_project_are_not_its_records(guess):
    write_sources(".java")
    Path("code/package.json").write_text('{"name": "cod", "private": true}')
    assert guess("llama", "code")["data.source"] == "shards"


def test_script_and_checksums_beside_records_are_not_their_text(guess):
    saved("all/pairs.jsonl", QUESTIONS * 20)
    for name in ("download.sh", "SHA256SUMS", "dataset.yaml"):
        Path("all", name).write_text("cod")
    Path("all/index.faiss").write_bytes(bytes(range(256)) * 100)
    assert guess("llama", "all")["data.source"] == "records"


def test_images_and_named_fields_are_found_in_folders_that_git_ignores(guess):
    write_images(Path("project"), 3)
    saved("project/data/pairs.jsonl", QUESTIONS)
    Path("project/.gitignore").write_text("data/\n*.png")
    Path("project/train.py").write_text(PROSE)
    assert guess("vit", "project")["data.source"] == "images"
    assert guess("llama", "project", "--set", 'data.fields=["question", "answer"]')["data.source"] == "records"


def test_files_that_suit_different_tasks_give_a_command_each(readings):
    saved("intents/train.csv", FILMS)
    Path("intents/categories.json").write_text('["fine", "dull"]')
    assert [line["model.task"] for line in readings("bert", "intents")] == ["masked-lm", "classification"]


def test_model_decides_between_notes_and_their_pictures(guess):
    write_images(Path("notes"), 3)
    Path("notes/a.md").write_text(PROSE * 200)
    Path("notes/settings.json").write_text('{"theme": "dark"}')
    assert guess("llama", "notes")["data.source"] == "shards"
    assert guess("vit", "notes")["data.source"] == "images"


@pytest.mark.parametrize(("repeats", "held_out"), [(200, None), (10, 0)])
def test_short_text_gets_a_window_that_it_fills(guess, repeats, held_out):
    Path("essay.txt").write_text(PROSE * repeats)
    line = guess("llama", "essay.txt")
    assert (line["data.sequence"], line.get("data.held_out")) == (64, held_out)


@pytest.mark.parametrize(
    "splits", [("training_set", "test_set"), ("seg_train", "seg_test"), ("TrainSet/TrainSet", "TestSet/TestSet")]
)
def test_split_folders_are_not_classes(guess, splits):
    for seed, split in enumerate(splits):
        write_images(Path("pets", split), 3, seed=seed)
    classes = guess("vit", "pets")["classes"]
    assert {name: sum(counts.values()) for name, counts in classes.items()} == {"across": 3, "upright": 3}


@pytest.mark.parametrize("data", ["pets", "pets/train"])
def test_flat_split_folders_are_refused_with_the_table_of_their_labels(shoal, data):
    write_images(Path("pets"), 2)
    Path("pets/across").rename("pets/train")
    Path("pets/upright").rename("pets/test")
    for name in ("sample_submission", "train"):
        write_records(Path(f"pets/{name}.csv"), [{"id": "0.png", "label": "cat"}, {"id": "1.png", "label": "dog"}])
    ran = shoal("finetune", "vit", data, "--dry-run")
    assert ran.status == 2
    assert "labels in a table such as pets/train.csv are not read" in ran.err


def test_folders_with_the_same_subfolders_give_both_commands(readings):
    for year in (2023, 2024):
        write_images(Path("pets", str(year)), 3, seed=year)
    assert [[*line["classes"]] for line in readings("vit", "pets")] == [["across", "upright"], ["2023", "2024"]]


@pytest.mark.parametrize(("ink", "background"), [(0, 255), (255, 0)])
def test_drawing_on_a_transparent_background_stays_visible(guess, ink, background):
    first, *_ = write_images(Path("drawings"), 3)
    pixels = np.full((4, 4, 4), ink, np.uint8)
    pixels[..., 3] = 0
    pixels[0, :, 3] = 255
    Image.fromarray(pixels).save(first)
    assert np.asarray(decode_image(first.read_bytes()))[:2, 0, 0].tolist() == [ink, background]
    assert "transparent" in notes(guess("vit", "drawings"))


def test_list_of_labels_in_a_table_is_refused(shoal):
    ran = shoal("finetune", "bert", saved("a.csv", [{"text": "cod", "labels": ["a", "b"]}]))
    assert ran.status == 2 and "has a list as its label" in ran.err


@pytest.mark.parametrize(
    ("model", "records", "note"),
    [
        ("bert", [*FILMS, {"text": "很好 的 电影", "label": "fine"}], "much of the text is unknown to the tokenizer"),
        ("t5", [*QUESTIONS, {"question": "fish", "answer": "cod\noak"}], "the answer has line breaks"),
        ("llama", [*QUESTIONS, {"question": "fish </s> cod", "answer": "cod"}], 'has "</s>" in its text'),
    ],
)
def test_silent_change_is_noted(guess, model, records, note):
    assert note in notes(guess(model, saved("a.jsonl", records)))


@pytest.mark.parametrize("stored", ["parquet", "folder", "memory"])
def test_class_label_column_keeps_its_names(stored):
    import datasets

    features = datasets.Features(text=datasets.Value("string"), label=datasets.ClassLabel(names=["worse", "better"]))
    dataset = datasets.Dataset.from_dict({"text": ["dull", "fine", "very fine"], "label": [0, 1, 1]}, features)
    dataset.to_parquet("films.parquet")
    dataset.save_to_disk("films")
    data = {"parquet": ["films.parquet"], "folder": ["films"], "memory": in_memory.paths_of(dataset, Path())}[stored]
    names = in_memory.class_names(dataset) if stored == "memory" else {}
    job = finetuning.chosen_job(finetuning.choose("bert", data, ["data.held_out=0"], class_names=names))
    assert [*loading.load_corpus(job).class_counts().items()] == [("worse", (1, 0)), ("better", (2, 0))]


@pytest.mark.parametrize(
    ("files", "model", "message"),
    [
        ({}, "no/such/folder", "neither a folder nor a name"),
        ({"m.gguf": "GGUF"}, "m.gguf", "a GGUF file cannot be trained"),
        ({"runs/a/1/plan.json": "{}"}, "runs/a", "shoal export runs/a/1 --out trained"),
        ({}, "a.jsonl", "name the model first"),
        ({"m/model_index.json": "{}"}, "m", "a diffusion model"),
        ({"m/config.json": '{"architectures": ["WhisperForConditionalGeneration"]}'}, "m", "a speech model"),
        ({"m/config.json": '{"architecture": "resnet18", "pretrained_cfg": {}}'}, "m", "a timm model"),
    ],
)
def test_unusable_model_is_named_for_what_it_is(shoal, files, model, message):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)
    ran = shoal("finetune", model, saved("a.jsonl", QUESTIONS))
    assert ran.status == 2 and ran.err.startswith("shoal: MODEL: ") and message in ran.err, ran.err


@pytest.mark.parametrize(
    ("kind", "record"),
    [
        ("a token classifier", {"tokens": ["a", "cod"], "labels": [0, 1]}),
        ("an embedding model", {"sentence1": "cod", "sentence2": "oak", "score": 0.1}),
    ],
)
def test_model_for_another_purpose_trains_only_as_a_text_classifier(shoal, guess, kind, record):
    save_model(Path("other"), "bert", "TokenClassification")
    if kind == "an embedding model":
        Path("other/sentence_bert_config.json").write_text("{}")
    ran = shoal("finetune", "other", saved("a.jsonl", [record] * 4))
    assert ran.status == 2 and f"this is {kind}" in ran.err
    assert guess("other", saved("films.csv", FILMS))["model.task"] == "classification"


def test_resumed_run_keeps_its_reading_of_the_data(home):
    data = saved("a.jsonl", [{"text": each["question"], "response": each["answer"]} for each in QUESTIONS])
    stored = jobs.load(job_writing.write_job(finetuning.choose("llama", [data])))
    store(stored.with_values({"data.fields": None}))
    assert stored.data.fields == ["text", "response"]
    assert repeated_finetuning("llama", data).job.data.fields is None
