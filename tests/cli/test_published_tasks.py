"""Published models learn each kind of task in real processes, and transformers runs their exports."""

from __future__ import annotations

import json
import random
import shutil
from collections.abc import Callable
from itertools import product
from pathlib import Path
from typing import Any

import peft
import pytest
import torch
import transformers
from huggingface_hub import snapshot_download

from task_jobs import write_images, write_job, write_records

pytestmark = pytest.mark.system

Shoal = Callable[..., Any]
THINGS = ["film", "book", "meal", "hotel", "concert", "game", "lecture", "journey"]
WORDS = {"praise": ["great", "lovely", "superb", "delightful"], "complaint": ["awful", "boring", "poor", "dreadful"]}


def train(shoal: Shoal, folder: Path, model: str, keys: dict[str, Any]) -> tuple[str, dict[str, Any]]:
    """Train an adapter, and export it to ``adapter`` and merged to ``merged``. Returns the output and the summary."""
    common = {"model.pretrained": model, "model.adapt.name": "lora", "data.source": "records", "run.log_every": 4}
    file, run = write_job(folder, common | {"run.threads": 1} | keys), folder / "runs/job/1"
    trained = shoal("train", file, "--workers", 1, "--runs", folder / "runs")
    assert trained.status == 0, trained.err
    for options in (("--out", folder / "adapter", "--no-merge"), ("--out", folder / "merged", "--merge")):
        exported = shoal("export", run, *options)
        assert exported.status == 0 and "checked it on" in exported.out, exported.err
    return trained.out, json.loads((run / "summary.json").read_text())


def test_distilbert_learns_from_a_table(shoal: Shoal, tmp_path: Path) -> None:
    name = "distilbert/distilbert-base-uncased"
    rows = [
        {"text": f"The {thing} was {word}.", "label": label}
        for label in WORDS
        for thing, word in product(THINGS, WORDS[label])
    ]
    write_records(tmp_path / "reviews.csv", rows)
    keys = {
        "data.files": ["reviews.csv"],
        "data.held_out": 0.25,
        "data.sequence": 16,
        "batch.size": 8,
        "optimizer.lr": 1e-3,
        "run.steps": 13,
    }
    out, summary = train(shoal, tmp_path, name, keys)
    assert summary["held_out_accuracy"] == 1 and "accuracy    held-out 100.0%" in out and "texts/s" in out

    texts = ["The party was wonderful.", "The coffee was terrible."]
    found = transformers.pipeline("text-classification", model=str(tmp_path / "merged"))(texts)
    assert [each["label"] for each in found] == [*WORDS]
    base = transformers.AutoModelForSequenceClassification.from_pretrained(name)
    inputs = transformers.AutoTokenizer.from_pretrained(tmp_path / "adapter")(texts, return_tensors="pt")
    scores = peft.PeftModel.from_pretrained(base, tmp_path / "adapter")(**inputs).logits.softmax(1).amax(1)
    assert scores.tolist() == pytest.approx([each["score"] for each in found], abs=1e-4)


def with_small_images(name: str, folder: Path) -> str:
    """A copy of a published image model whose processor makes images of 64 pixels a side."""
    published = Path(snapshot_download(name, allow_patterns=["*.json", "model.safetensors"]))
    shutil.copytree(published, folder)
    processor = folder / "preprocessor_config.json"
    processor.write_text(json.dumps(json.loads(processor.read_text()) | {"size": 64}))
    return str(folder)


def test_resnet_learns_from_folders(shoal: Shoal, tmp_path: Path) -> None:
    model = with_small_images("microsoft/resnet-50", tmp_path / "resnet")
    write_images(tmp_path / "stripes/train", 12, size=64)
    unseen = write_images(tmp_path / "stripes/val", 2, size=64, seed=1)
    keys = {"data.source": "images", "data.files": ["stripes"], "batch.size": 6, "optimizer.lr": 1e-3, "run.steps": 6}
    out, summary = train(shoal, tmp_path, model, keys)
    assert summary["held_out_accuracy"] == 1 and "6 steps of 6 images" in out and "token" not in out

    classify = transformers.pipeline("image-classification", model=str(tmp_path / "merged"))
    assert classify.model.config.label2id == {"across": 0, "upright": 1}
    found = [{each["label"]: each["score"] for each in classify(str(path))}[path.parent.name] for path in unseen]
    assert -torch.tensor(found).log().mean() == pytest.approx(summary["held_out_loss"], abs=1e-3)


def test_t5_learns_from_questions_and_answers(shoal: Shoal, tmp_path: Path) -> None:
    rows = [
        {"question": f"Was the {thing} {word}?", "answer": f"A {word} {thing}"}
        for thing, word in product(THINGS, WORDS["praise"] + WORDS["complaint"])
    ]
    random.Random(0).shuffle(rows)
    write_records(tmp_path / "answers.jsonl", rows[1:])
    keys = {
        "data.files": ["answers.jsonl"],
        "data.held_out": 0.1,
        "data.sequence": 16,
        "batch.size": 4,
        "optimizer.lr": 5e-3,
        "run.steps": 12,
        "run.sample": 0,
    }
    _, summary = train(shoal, tmp_path, "google-t5/t5-small", keys)
    assert summary["held_out_loss"] < summary["held_out_before"] / 5

    # transformers 5 has no pipeline that generates with an encoder-decoder text model.
    model = transformers.AutoModelForSeq2SeqLM.from_pretrained(tmp_path / "merged")
    words = transformers.AutoTokenizer.from_pretrained(tmp_path / "merged")
    written = model.generate(**words(rows[0]["question"], return_tensors="pt"), max_new_tokens=20)
    assert words.decode(written[0], skip_special_tokens=True) == rows[0]["answer"]
