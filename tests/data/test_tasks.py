"""The corpora of classifiers, DPO, masked and encoder-decoder models: what they read, count and refuse."""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import transformers
from PIL import Image

from shoal.core.loading import load_corpus
from shoal.data.accounting import Accounting, Place
from shoal.data.tasks.labels import classes_of
from shoal.errors import Notice, UserError
from shoal.job import Job
from task_jobs import FILMS, PAIRS, PREFERENCES, save_model, tokenizer, write_images, write_records

pytestmark = pytest.mark.system

Read = Callable[..., Any]
PARTS = [{"type": "text", "text": "fish ", "train": False}, {"type": "text", "text": "oak"}]
PARTLY_GIVEN = [{"role": "assistant", "content": PARTS}]


@pytest.fixture(scope="module")
def models(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("models")
    for family in ("bert", "llama", "t5", "vit"):
        save_model(folder / family, family)
    return folder


@pytest.fixture
def read(models: Path, tmp_path: Path) -> Iterator[Read]:
    """``read("bert", records)`` is the corpus of a job in `tmp_path`; without records, that of the folder ``pets``."""

    def corpus(family: str, records: Any = None, file: str = "data.jsonl", task: str = "auto", **data: Any) -> Any:
        if records is not None:
            write_records(tmp_path / file, records)
        source = {"source": "images", "files": ["pets"]} if records is None else {"source": "records", "files": [file]}
        tables = {
            "model": {"pretrained": str(models / family), "task": task},
            "data": {**source, "held_out": 0, **data},
        }
        return load_corpus(Job.model_validate({"folder": str(tmp_path), **tables}))

    with warnings.catch_warnings():
        warnings.simplefilter("ignore", Notice)
        yield corpus


def everything(dataset: Any) -> list[Any]:
    return [tensor.tolist() for tensor in dataset.batch(range(len(dataset)))]


def counts(group: dict[str, Any]) -> dict[str, int]:
    return {reason: each.count for reason, each in group.items()}


@pytest.mark.parametrize("file", ["data.csv", "data.jsonl", "data.parquet"])
def test_pairs_of_texts_are_what_the_tokenizer_makes_of_them(read: Read, file: str) -> None:
    corpus = read("bert", PAIRS, file, sequence=12)
    texts = ([pair[name] for pair in PAIRS] for name in ("premise", "hypothesis"))
    wanted = tokenizer("encoder")(*texts, padding=True, truncation=True, max_length=12)
    names = ("input_ids", "attention_mask", "token_type_ids")
    assert everything(corpus.train) == [*(wanted[name] for name in names), [pair["label"] for pair in PAIRS]]
    assert corpus.labels == ["0", "1", "2"] and counts(corpus.accounting.truncated) == {"text longer than 12 tokens": 2}


@pytest.mark.parametrize(("family", "task"), [("llama", "dpo"), ("t5", "seq2seq"), ("bert", "masked-lm")])
def test_every_task_refuses_an_image_unless_the_text_alone_is_asked_for(read: Read, family: str, task: str) -> None:
    parts = [{"type": "image"}, {"type": "text", "text": "cod"}]
    records = [{"prompt": [{"role": "user", "content": parts}], "chosen": "oak", "rejected": "cod"}]
    with pytest.raises(UserError, match=r'has an image in "prompt\.content\.image"'):
        read(family, records, task=task)
    alone = everything(read(family, records, task=task, text_only=True).train)
    assert alone == everything(read(family, [{**records[0], "prompt": "cod"}], task=task).train)


def test_a_task_without_a_template_refuses_tool_calls(read: Read) -> None:
    answer = {"role": "assistant", "content": "oak", "tool_calls": [{"name": "f"}]}
    records = [{"messages": [{"role": "user", "content": "cod"}, answer]}]
    with pytest.raises(UserError, match="record 1 has a tool call"):
        read("t5", records)
    assert [*read("t5", records, text_only=True).accounting.ignored] == ["tool_calls"]


def test_a_validation_file_has_its_own_names_of_classes(read: Read, tmp_path: Path) -> None:
    import datasets

    def labelled(*names: str) -> Any:
        return datasets.Dataset.from_dict({"text": names, "label": names}).class_encode_column("label")

    labelled("fine", "oak").to_parquet(tmp_path / "more.parquet")
    records = [{"text": name, "label": name} for name in ("cod", "fine", "oak")]
    corpus = read("bert", records, validation=["more.parquet"], labels=["cod", "fine", "oak"])
    assert corpus.class_counts() == {"cod": (1, 0), "fine": (1, 1), "oak": (1, 1)}


def test_a_tight_batch_only_has_less_padding(read: Read) -> None:
    texts = read("bert", [*FILMS, {"text": "cod " * 30, "label": "fine"}]).train
    wide, tight = texts.batch([0, 2]), texts.tight_batch([0, 2])
    assert (wide[0].shape[1], tight[0].shape[1]) == (32, 8)
    torch.testing.assert_close([wide[0][:, :8], wide[1][:, :8], wide[2]], list(tight))


def test_every_labelled_record_is_accounted_for(read: Read, tmp_path: Path) -> None:
    rows = [{"id": n, "Review": film["text"], "Sentiment": film["label"]} for n, film in enumerate(FILMS)]
    write_records(tmp_path / "more.csv", [rows[0], {**rows[1], "Review": "cod"}, {**rows[2], "Sentiment": "oak"}])
    corpus = read(
        "bert",
        [*rows, {**rows[0], "Review": " "}, {**rows[0], "Sentiment": None}],
        validation=["more.csv"],
        held_out=0.5,
    )
    found = corpus.accounting
    assert counts(found.kept) == {"training": 6, "held out": 1} and [*found.ignored] == ["id"]
    reasons = (
        '"Review" is missing or empty',
        '"Sentiment" is missing or empty',
        "its class is not in the training data",
        "a copy of training data",
    )
    assert counts(found.dropped) == dict.fromkeys(reasons, 1) and not found.notes
    (example,) = corpus.examples(1)
    assert (example.title, example.texts["label"]) == ("data.jsonl, record 1", [("fine", True)])


def test_the_first_held_out_samples_of_a_sorted_table_have_every_class(read: Read) -> None:
    corpus = read("bert", [{"text": "cod " * n, "label": n > 50} for n in range(1, 101)], held_out=0.4)
    assert corpus.labels == ["false", "true"] and {*corpus.held_out.batch(range(8))[-1].tolist()} == {0, 1}


@pytest.mark.parametrize(
    ("found", "saved", "wanted"),
    [
        (["10", "2", "-3"], [], ["-3", "2", "10"]),
        (["b", "a"], ["x", "y"], ["a", "b"]),
        (["neg", "pos"], ["POS", "NEG"], ["POS", "NEG"]),
        (["1", "0"], ["POS", "NEG"], ["POS", "NEG"]),
        (["1", "0"], ["LABEL_0", "LABEL_1"], ["0", "1"]),
    ],
)
def test_the_order_of_classes(found: list[str], saved: list[str], wanted: list[str]) -> None:
    assert [*classes_of(dict.fromkeys(found, Place("a")), saved, Accounting()).values()] == wanted


@pytest.mark.parametrize(
    ("family", "records", "keys", "message"),
    [
        ("bert", FILMS[::2], {}, 'only the class "fine"'),
        ("bert", [*FILMS, {"text": "a", "label": -1}], {}, '"-1", which usually means that there is none'),
        ("bert", [*FILMS, {"text": "a", "label": "fine|dull"}], {}, "which lists several classes"),
        ("t5", [{"prompt": "cod", "completion": PARTLY_GIVEN}], {}, "record 1 marks a part of an answer as context"),
        ("llama", [{"prompt": "cod", "chosen": PARTLY_GIVEN, "rejected": "a"}], {}, "this task learns whole answers"),
        ("bert", [{"text": "a", "label": [1, 2]}], {}, "record 1 has a list as its label"),
        ("bert", [{"text": "a", "label": 0.25 * n} for n in range(400)], {}, "look like scores"),
        ("bert", [{"a": "cod", "b": "oak", "label": 1}], {}, "not clear which is the text"),
        ("bert", [{"text": "cod"}], {"task": "classification"}, "not clear which is the label"),
        ("bert", [{"text": "", "label": 1}], {}, 'no record is left.*"text" is missing'),
        ("bert", FILMS, {"fields": ["text", "stars"]}, "no such field"),
        ("bert", FILMS, {"template": "plain"}, "has no chat template"),
        ("bert", FILMS, {"source": "files", "task": "classification"}, "needs records"),
        ("llama", FILMS, {"task": "masked-lm"}, "no mask token"),
        ("llama", FILMS, {"task": "dpo"}, "not clear which is the chosen"),
        ("t5", [{"text": "cod"}], {}, "needs a prompt and an answer"),
        ("vit", FILMS, {}, 'write source = "images"'),
        ("bert", None, {}, "no preprocessor_config.json"),
        ("vit", None, {}, "no folder matches"),
    ],
)
def test_a_mistake_is_named(read: Read, family: str, records: Any, keys: dict[str, Any], message: str) -> None:
    with pytest.raises(UserError, match=message):
        read(family, records, **keys)


def test_labels_that_differ_in_case_are_one_class_unless_they_are_declared(read: Read) -> None:
    records = [{"text": "cod", "label": label} for label in ("us", "US", "A", "a")]
    corpus = read("bert", records)
    assert (corpus.labels, everything(corpus.train)[-1]) == (["A", "a", "us"], [2, 2, 0, 1])
    declared = ["us", "US", "A", "a", "-1"]
    assert everything(read("bert", [*records, {"text": "oak", "label": -1}], labels=declared).train)[-1] == [*range(5)]


def test_a_masked_model_does_not_learn_what_is_marked_as_context(read: Read) -> None:
    messages = [{"role": "user", "content": "cod"}, {"role": "assistant", "content": "tree", "weight": 0}]
    marked = read("bert", [{"messages": messages + PARTLY_GIVEN}], task="masked-lm").examples(1)[0].texts
    assert marked == read("bert", [{"text": "cod oak"}], task="masked-lm").examples(1)[0].texts


def test_pairs_that_teach_nothing_are_dropped(read: Read) -> None:
    short, long = PREFERENCES[0], PREFERENCES[5]
    corpus = read(
        "llama", [short, long, {**short, "rejected": short["chosen"]}, {**short, "rejected": []}], sequence=12
    )
    reasons = ("within the first 12 tokens", "at all")
    dropped = [*(f"the answers do not differ {reason}" for reason in reasons), '"rejected" is missing or empty']
    assert counts(corpus.accounting.dropped) == dict.fromkeys(dropped, 1) and len(corpus.accounting.truncated) == 1
    (example,) = corpus.examples(5)
    assert [text.strip() for text, learned in example.texts["rejected"] if learned] == ["oak </s>"]


@pytest.mark.parametrize("source", ["files", "records"])
def test_masked_windows_hold_the_whole_text_between_special_tokens(read: Read, tmp_path: Path, source: str) -> None:
    words = tokenizer("encoder")
    ids = np.random.default_rng(0).integers(7, len(words), 8003).tolist()
    (tmp_path / "long.txt").write_text(text := words.decode(ids))
    files = ["long.txt" if source == "files" else "data.jsonl"]
    windows = read("bert", [{"text": text}], source=source, files=files, sequence=42).train
    inputs, mask, targets = windows.batch(range(len(windows)))
    chosen = targets >= 0
    rows = [row[seen.bool()].tolist() for row, seen in zip(targets.where(chosen, inputs), mask, strict=True)]
    assert [token for row in rows for token in row[1:-1]] == ids
    assert {(row[0], row[-1]) for row in rows} == {(words.cls_token_id, words.sep_token_id)}
    assert chosen.sum(1).tolist() == [6] * 200 + [1] and targets[chosen].min() >= 7
    assert (inputs[chosen] == words.mask_token_id).float().mean() == pytest.approx(0.8, abs=0.04)


def test_an_encoder_decoder_reads_summaries_and_conversations(read: Read) -> None:
    talk = {
        "messages": [{"role": "system", "content": "a fish"}, *PREFERENCES[0]["prompt"], *PREFERENCES[0]["rejected"]]
    }
    for records, prompt in (([{"text": "a tree", "summary": "oak"}], "a tree"), ([talk], "a fish name a fish")):
        (example,) = read("t5", records).examples(1)
        assert example.texts == {"encoder": [(f"{prompt} </s>", False)], "decoder": [("oak </s>", True)]}


def test_images_as_people_have_them_are_what_a_pipeline_sees(read: Read, tmp_path: Path, models: Path) -> None:
    first, *_ = write_images(tmp_path / "pets", 1)
    image, folder = Image.open(first).crop((0, 0, 20, 12)), tmp_path / "pets/odd/nested"
    folder.mkdir(parents=True)
    (turned := Image.Exif())[0x0112] = 6
    image.save(folder / "turned.JPG", exif=turned)
    for mode, suffix in (
        ("L", "jpeg"),
        ("P", "gif"),
        ("RGBA", "png"),
        ("LA", "png"),
        ("CMYK", "jpg"),
        ("1", "bmp"),
        ("RGB", "webp"),
    ):
        image.convert(mode).save(folder / f"{mode}.{suffix}")
    image.resize((3, 1)).save(folder / "tiny.png")
    corpus = read("vit")
    processor = transformers.AutoImageProcessor.from_pretrained(models / "vit")
    shown = [transformers.image_utils.load_image(str(tmp_path / each.name)) for each in corpus.train.images]
    pixels, labels = corpus.train.batch(range(11))
    torch.testing.assert_close(
        pixels, processor(shown, return_tensors="pt", input_data_format="channels_last")["pixel_values"]
    )
    assert [corpus.labels[label] for label in labels] == ["across", *["odd"] * 9, "upright"]
    assert (12, 20) in [each.size for each in shown]

    Image.fromarray(np.asarray(image.convert("L")).astype(np.uint16) * 257).save(folder / "0.png")
    image.convert("L").save(folder / "0a.png")
    torch.testing.assert_close(*read("vit").train.batch([1, 2])[0])


def test_broken_and_stray_files_are_counted(read: Read, tmp_path: Path) -> None:
    first, *_ = write_images(pets := tmp_path / "pets", 2, size=200)
    Image.open(first).save(cut := pets / "across/cut.jpg")
    cut.write_bytes(cut.read_bytes()[:-2000])
    (pets / ".thumbnails").mkdir()
    for name in ("loose.png", ".thumbnails/1.png", "across/._0.png"):
        (pets / name).write_bytes(first.read_bytes())
    for name in ("across/empty.png", "across/notes.txt"):
        (pets / name).touch()
    (pets / "upright/0.png").rename(pets / os.fsdecode(b"upright/caf\xe9.png"))
    os.mkfifo(pets / "across/pipe.png")
    (pets / "across/loop").symlink_to(pets)
    found = read("vit").accounting
    assert counts(found.kept) == {"training": 4} and counts(found.dropped) == {"damaged, or not an image": 2}
    assert counts(found.skipped) == {"not an image in a supported format": 1, "not in the folder of a class": 1}
    assert found.rows()[0] == ("kept", "4 images")


@pytest.mark.parametrize(
    ("keys", "sizes"),
    [
        ({"held_out": 0.05}, (10, 4)),
        ({"held_out": 0}, (10, 0)),
        ({"validation": ["pets/test"]}, (10, 2)),
        ({"files": ["pets/Train"], "held_out": 0.3}, (7, 3)),
        ({"files": ["pets/Train/*"]}, (10, 0)),
        ({"files": ["pets/**/*.png"], "held_out": 0.05}, (10, 4)),
    ],
)
def test_the_splits_of_a_folder(read: Read, tmp_path: Path, keys: dict[str, Any], sizes: tuple[int, int]) -> None:
    for split, count in (("Train", 5), ("val", 2), ("test", 1)):
        write_images(tmp_path / "pets" / split, count, seed=count)
    corpus = read("vit", **keys)
    assert (len(corpus.train), len(corpus.held_out)) == sizes and corpus.labels == ["across", "upright"]
