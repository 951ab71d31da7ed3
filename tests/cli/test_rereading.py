"""Hosted runs whose data was listed and read under other rules. Recorded ones are in ``tests/released``."""

from __future__ import annotations

import shutil
import warnings
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from sharded import shrink, text_of, write_texts
from shoal import job as jobs
from shoal.core import inputs, loading
from shoal.core.state import checkpoint
from shoal.core.tasks import with_task
from shoal.data import tokens
from shoal.data.shards import indexing
from shoal.errors import Notice, UserError
from shoal.job import Job
from shoal.preparation import relocation, rereading
from shoal.runtime.worker import RunFolder
from task_jobs import WORDS, save_model, write_images, write_job, write_records

pytestmark = [pytest.mark.system, pytest.mark.filterwarnings("ignore::shoal.errors.Notice")]

FOLDER = RunFolder(Path("runs/job-open/1"))


@pytest.fixture(autouse=True)
def _project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shrink(monkeypatch, 2048)
    monkeypatch.setattr(indexing, "BLOCK_SHARDS", 4)
    monkeypatch.setattr(indexing, "FEWEST_BLOCK_SHARDS", 4)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (tmp_path / "project/data").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "project")


def begun(source: str, keys: dict[str, Any] | None = None, world: str = "open") -> Job:
    """The job of a run on the folder ``data``, with the record that an earlier version would have written."""
    written = {"data.source": source, "data.files": ["data"], "data.sequence": 16, "data.held_out": 0.3}
    job = with_task(jobs.load(write_job(Path(), written | (keys or {})), []))
    FOLDER.root.mkdir(parents=True)
    job = relocation.store(job, FOLDER, world)
    inputs.write_record(FOLDER.inputs, inputs.record_in(FOLDER.inputs).model_copy(update={"reading": 0}))
    return job


def notice_of_update(job: Job) -> str:
    with warnings.catch_warnings(record=True, action="always", category=Notice) as caught:
        rereading.update(job, FOLDER)
        rereading.update(job, FOLDER)
    (notice,) = caught
    return str(notice.message)


def ids_of(job: Job) -> list[Counter[int]]:
    """How often each token occurs in the training and in the held-out text."""
    corpus = loading.load_corpus(job)
    if job.data.source == "files":
        return [Counter(row.tolist()) for row in (corpus.rows.train, corpus.rows.held_out)]
    splits = [[number for block in corpus.index.blocks for number in block.shards], [corpus.index.held_out]]
    return [Counter(token for number in split for token in corpus.store.read(number).tolist()) for split in splits]


@pytest.mark.parametrize("source", ["files", "shards"])
def test_an_ignored_text_leaves_both_splits_and_the_other_texts_stay_where_they_were(source: str) -> None:
    Path("data/book.txt").write_text(text_of("prose", 40_000, 0))
    for number, lines in enumerate((100, 6000)):
        Path(f"data/secret-{number}.txt").write_text(f"{number} {number}{number}\n" * lines)
    job = begun(source)
    before = ids_of(job)
    Path("data/.gitignore").write_text("secret-*\n")

    assert "it leaves out data/secret-0.txt" in notice_of_update(job)

    for earlier, now in zip(before, ids_of(job), strict=True):
        assert {*earlier} & {*b"01"}
        assert not {*now} & {*b"01"}
        assert [now[letter] for letter in b"etaoin"] == [earlier[letter] for letter in b"etaoin"]


@pytest.mark.parametrize("source", ["files", "shards"])
def test_a_run_keeps_ignored_text_in_its_held_out_data_until_it_is_hosted(source: str) -> None:
    Path("data/book.txt").write_text(text_of("prose", 40_000, 0))
    for number, lines in enumerate((100, 6000)):
        Path(f"data/secret-{number}.txt").write_text(f"{number} {number}{number}\n" * lines)
    job = begun(source, world="processes")
    checkpoint.commit(FOLDER.checkpoints, 1, [checkpoint.write_shard(FOLDER.checkpoints, 1, "a", {}, {}, {})], {})
    Path("data/.gitignore").write_text("secret-*\n")

    rereading.update(job, FOLDER)
    assert [bool({*split} & {*b"01"}) for split in ids_of(job)] == [False, True]
    rereading.update(job, FOLDER, hosted=True)
    assert not any({*split} & {*b"01"} for split in ids_of(job))


@pytest.mark.parametrize("source", ["records", "images"])
def test_a_classifier_loses_only_the_samples_of_ignored_files(source: str) -> None:
    save_model(Path("model"), "bert" if source == "records" else "vit")
    if source == "images":
        write_images(Path("data"), 6)
    for number in range(6 * (source == "records")):
        labels = {"across": "cod", "upright": "oak"}
        records = [{"text": f"{WORDS[number]} {word}", "label": label} for label, word in labels.items()]
        write_records(Path(f"data/{number}.jsonl"), records)
    job = begun(source, {"model.pretrained": "model"})

    def samples(job: Job) -> list[set[str]]:
        corpus = loading.load_corpus(job)
        splits = (corpus.train, corpus.held_out)
        return [{repr([each.tolist() for each in split.batch([k])]) for k in range(len(split))} for split in splits]

    before = samples(job)
    Path("data/.gitignore").write_text("[01].*\n")
    remaining = set.union(*samples(job.with_inputs(None)))

    assert "the run goes on with" in notice_of_update(job)
    assert len(remaining) == 8
    assert samples(job) == [split & remaining for split in before]


@pytest.mark.parametrize("has_secret", [False, True])
def test_tokens_of_another_rendering_stay_unless_files_are_left_out(has_secret: bool) -> None:
    write_texts(Path("data"), 3, 2000)
    Path("data/secret.txt").write_text("@ @\n" * 100)
    job = begun("files")
    FOLDER.job.write_text("[model]\ntowers = false\n[data]\nrendering = 2\n")
    stored = tokens.read(FOLDER.inputs / inputs.TOKENS)
    train = np.array(stored.train)
    train[100] = ord("~")  # the files no longer give this document
    tokens.write(FOLDER.inputs / inputs.TOKENS, [[train]], [[stored.held_out]], tokens.Verbatim(256), stored.about)
    if has_secret:
        Path("data/.gitignore").write_text("secret.txt\n")

    rereading.update(job, FOLDER)

    ids = {token for split in ids_of(job) for token in split}
    assert (ord("@") in ids) == (not has_secret)
    assert has_secret or ord("~") in ids


def test_a_run_is_refused_if_its_data_cannot_be_told_from_ignored_files_but_not_if_it_has_gone() -> None:
    for number, name in enumerate(("texts", "private")):
        write_texts(Path("data", name), 2 + number, 2000)
    job = begun("files")
    Path("data/.gitignore").write_text("texts/\nprivate/\n")
    with pytest.raises(UserError, match="its members would get those files"):
        rereading.update(job, FOLDER)
    shutil.rmtree("data")
    rereading.update(job, FOLDER)
    assert inputs.reads_copy(job)


def test_a_run_with_ignored_files_is_refused_while_another_of_its_inputs_is_missing() -> None:
    write_texts(Path("data"), 3, 2000)
    Path("data/secret.txt").write_text("not for members\n")
    Path("more.txt").write_text(text_of("prose", 2000, 1))
    job = begun("files", {"data.files": ["more.txt", "data"]})
    Path("data/.gitignore").write_text("secret.txt\n")
    Path("more.txt").unlink()
    with pytest.raises(UserError, match=r"more\.txt.*restore it and resume"):
        rereading.update(job, FOLDER)


def test_an_adapted_index_follows_its_files_and_excludes_members_with_the_earlier_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for number in range(3):
        Path(f"data/{number}.txt").write_text(text_of("prose", 20_000, number))
    job = begun("shards")
    earlier = loading.load_corpus(job).digest()
    Path("data/.gitignore").write_text("0.txt\n")
    notice_of_update(job)
    expected = ids_of(job)
    with pytest.raises(UserError, match="ask them to stop"):
        rereading.refuse_earlier_data(FOLDER, earlier)
    rereading.refuse_earlier_data(FOLDER, loading.load_corpus(job).digest())

    Path.cwd().rename("../moved")
    monkeypatch.chdir("../moved")
    shutil.rmtree("../cache")
    moved = relocation.restored(job, FOLDER)
    rereading.update(moved, FOLDER)
    assert ids_of(moved) == expected
