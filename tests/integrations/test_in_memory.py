"""Records, tables and datasets of a Python program become files that fine-tuning reads."""

import json
import warnings
from pathlib import Path

import datasets
import numpy as np
import pandas
import pytest
from PIL import Image

from shoal.core import loading
from shoal.data.tasks.images import decode_image
from shoal.errors import Notice, UserError
from shoal.integrations import in_memory
from shoal.preparation import finetuning
from task_jobs import save_model

pytestmark = [pytest.mark.system, pytest.mark.filterwarnings("ignore:data. ")]
CLASSES = ["T-shirt / top", ".hidden", "con"]
"""In an order that is not sorted, and no names for folders."""


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def stored_records(data):
    (path,) = in_memory.paths_of(data, Path())
    return [json.loads(line) for line in Path(path).read_text().splitlines()]


def test_data_in_memory_becomes_records():
    table = pandas.DataFrame({"answer": [0, None], "created": [pandas.Timestamp("2024-01-01"), pandas.NaT]})
    assert json.dumps(stored_records(table)) == json.dumps(
        [{"answer": 0, "created": "2024-01-01"}, {"answer": None, "created": None}]
    )
    with pytest.warns(Notice, match="'scan'"):
        assert stored_records([{"text": "cod", "scan": b"\0"}]) == [{"text": "cod"}]
    assert stored_records(["a cod swims", "oak"]) == [{"text": "a cod swims"}, {"text": "oak"}]
    assert in_memory.paths_of(["misspelt.jsonl"], Path()) == ["misspelt.jsonl"]
    splits = datasets.DatasetDict(
        {name: datasets.Dataset.from_list([{"text": name}]) for name in ("train", "validation")}
    )
    assert [stored_records(split) for split in in_memory.splits_of(splits)] == [[{"text": name}] for name in splits]


def test_an_unused_test_split_is_reported():
    splits = datasets.Dataset.from_dict({"text": ["cod", "oak", "elm", "eel"]}).train_test_split(0.25, seed=0)
    with pytest.warns(Notice, match=r'validation=data\["test"\]'):
        assert in_memory.splits_of(splits) == (splits["train"], None)
    with warnings.catch_warnings(action="error"):
        assert in_memory.splits_of(splits, splits["test"]) == (splits["train"], splits["test"])


def picture(number):
    return Image.fromarray(np.full((8, 8, 3), 20 * number, np.uint8))


def image_dataset(**columns):
    values = {"img": [picture(number) for number in range(7)], "kind": [0, 0, 0, 1, 1, 2, -1], **columns}
    dataset = datasets.Dataset.from_dict(values)
    return dataset.cast_column("kind", datasets.ClassLabel(names=CLASSES))


def corpus_of(family, data, *overrides):
    save_model(Path(family), family)
    paths = in_memory.paths_of(data, Path("runs"))
    overrides = ["data.held_out=0", *overrides]
    settings = finetuning.choose(family, paths, overrides, class_names=in_memory.class_names(data), trains=False)
    return loading.load_corpus(finetuning.chosen_job(settings))


@pytest.mark.parametrize("form", ["dataset", "stream", "tensors", "dicts"])
def test_images_keep_their_pixels_and_their_classes(form):
    dataset = image_dataset()
    data = {"dataset": dataset, "stream": dataset.to_iterable_dataset(), "tensors": dataset.with_format("torch")}
    data["dicts"] = [{"image": row["img"], "label": [*CLASSES, None][row["kind"]]} for row in dataset]
    with pytest.warns(Notice, match="lack an image or a class: 1"):
        corpus = corpus_of("vit", data[form])
    assert corpus.labels == (sorted(CLASSES) if form == "dicts" else CLASSES)
    images = corpus.train.images
    classes = {decode_image(image.read()).getpixel((0, 0))[0] // 20: corpus.labels[image.label] for image in images}
    assert classes == {number: CLASSES[kind] for number, kind in enumerate([0, 0, 0, 1, 1, 2])}


def test_image_files_are_copied_unchanged_and_only_once():
    picture(3).save("a.jpg")
    dataset = datasets.Dataset.from_dict({"image": ["a.jpg"], "label": ["cod"]}).cast_column("image", datasets.Image())
    (folder,) = in_memory.paths_of(dataset, Path("runs"))
    (copy,) = Path(folder).glob("*/*.jpg")
    written = copy.stat().st_mtime_ns
    assert copy.read_bytes() == Path("a.jpg").read_bytes()
    assert in_memory.paths_of(dataset, Path("runs")) == [folder] and copy.stat().st_mtime_ns == written
    picture(4).save("a.jpg")
    assert in_memory.paths_of(dataset, Path("runs")) != [folder]


def test_the_model_decides_between_the_images_and_the_text_of_a_dataset():
    dataset = image_dataset(text=[f"the film was {'very ' * number}fine" for number in range(7)]).select(range(6))
    dataset = dataset.rename_column("kind", "label")
    counts = dict(zip(CLASSES, [(3, 0), (2, 0), (1, 0)], strict=True))
    for family, unit in (("vit", "image"), ("bert", "record")):
        corpus = corpus_of(family, dataset)
        assert corpus.accounting.unit == unit and corpus.class_counts() == counts


def test_images_without_a_class_are_refused_and_leave_no_files():
    with pytest.raises(UserError, match='"image", "size", and it is not clear which is the class'):
        in_memory.paths_of([{"image": picture(1), "size": 8}], Path("runs"))
    assert [path.name for path in Path("runs/data").iterdir()] == [".gitignore"]
    records = stored_records([{"image": picture(1), "text": "a cod"}])
    assert records == [{"image": {"type": "image"}, "text": "a cod"}]
