"""The data of an evaluation: what a run has held out, or other files, which are read as the run's were."""

from __future__ import annotations

import hashlib
import re
import warnings
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from shoal.core import inputs, loading
from shoal.core.tasks import load_task
from shoal.data import Corpus, conversion, documents, formats
from shoal.data.hub_datasets import copies, names
from shoal.data.records.system_prompts import system_prompt_of
from shoal.data.records.template_usage import (
    template_usage_of,
)
from shoal.data.splits import SPLIT_NAMES, find_files, find_splits
from shoal.errors import Notice, UserError
from shoal.evaluation.results import HELD_OUT
from shoal.job import Job

LONGEST_RECORD = 4096
"""Tokens of a generator's record that are read, unless the run's sequences were longer."""
DATA = "DATA"
_ERRORS = {
    "data.files": ("", ""),
    "data.labels": ("", "the model knows only the classes of its training, so leave such samples out"),
    "data.text_only": ("", "to leave such parts out and score the text alone, add --text-only"),
    "data.system": ("it has no prompts with answers", "name records that have them"),
}
"""Errors about these keys are about the files, and get another problem or hint."""


class NoAnswersError(UserError):
    """The data has no prompts with answers."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Samples:
    """One `dataset` of the `corpus` of `job`. `name` describes it, and `folder_name` is the same for the same files."""

    job: Job
    corpus: Corpus
    dataset: Any
    name: str
    folder_name: str


def run_corpus(job: Job) -> Corpus:
    """The data of the run itself."""
    with warnings.catch_warnings(action="ignore", category=Notice):  # the run has shown them
        return loading.load_corpus(job)


def held_out(job: Job) -> Samples:
    """Raises `UserError` if the run has held nothing out."""
    corpus = run_corpus(job)
    if not len(corpus.held_out):
        raise UserError("the run has held no data out", key=DATA, hint="name a file that it was not trained on")
    job = inputs.with_available_data(job)
    return Samples(job=job, corpus=corpus, dataset=corpus.held_out, name=HELD_OUT, folder_name=HELD_OUT)


def from_files(job: Job, patterns: Sequence[str], *, text_only: bool = False) -> Samples:
    """All samples in these files, folders, globs or datasets on the Hub. Of several splits, the test or validation one.

    Args:
        text_only: set ``data.text_only``, even if the run has not.

    Raises:
        UserError: they cannot be read, or do not suit the run's task.
    """
    if ":" in job.data.source:
        raise UserError("the run reads its data with a source of your own", key=DATA, hint="leave it out")
    outline = loading.outline(job)
    is_images = job.data.source == "images"
    patterns = [_local_path(job, pattern) for pattern in patterns]
    try:
        files = _image_folders(patterns) if is_images else _files_to_score(patterns, records=True)
        values: dict[str, Any] = {"data.files": [str(file) for file in files], "data.validation": None}
        values |= {"data.held_out": 0.0, "data.labels": getattr(outline, "labels", None)}
        values["data.source"] = "images" if is_images else "records"
        values["data.text_only"] = text_only or job.data.text_only
        if load_task(job).generates:
            values["data.sequence"] = max(job.data.sequence, LONGEST_RECORD)
            values["data.system"] = system_prompt_of(outline) or job.data.system
            values["data.variables"] = template_usage_of(outline).variables
        job = job.with_values(values)
        corpus: Any = load_task(job).corpus()
    except UserError as error:
        if error.key not in _ERRORS:
            raise
        problem, hint = _ERRORS[error.key]
        kind = NoAnswersError if error.key == "data.system" else UserError
        raise kind(problem or error.problem, key=DATA, value=error.value, hint=hint or error.hint) from error
    return Samples(job=job, corpus=corpus, dataset=corpus.train, name=name_of(files), folder_name=folder_name_of(files))


def text_files(job: Job, patterns: Sequence[str]) -> list[Path]:
    """The files that `patterns` name, which are all records or else texts. Splits are chosen as in `from_files`.

    Raises:
        UserError: a pattern matches nothing.
    """
    paths = [_local_path(job, pattern) for pattern in patterns]
    try:
        found = find_files(paths, Path.cwd())
        others = [file for file in found if not formats.reader(file)]
        has_texts = any(documents.looks_like_text(file) for file in others if not _is_about_data(file))
        if has_texts or len(others) == len(found):
            return _files_to_score(paths, records=False)
        files = _files_to_score(paths, records=True)
        return [file for file in files if formats.reader(file) and not formats.is_metadata(file)] or files
    except UserError as error:
        raise UserError(error.problem, key=DATA, value=error.value, hint=error.hint) from error


def _is_about_data(file: Path) -> bool:
    return file.stem.casefold() in ("readme", "license", "licence") or file.name.startswith(".")


def name_of(files: Sequence[Path]) -> str:
    dataset = next(iter(names.origins_of([str(files[0])])), None)
    return str(dataset or files[0].name) + f" and {len(files) - 1:,} more" * (len(files) > 1)


def folder_name_of(files: Sequence[Path]) -> str:
    """The name of an evaluation's folder, which is the same for the same files."""
    stem = re.sub(r"[^A-Za-z0-9_-]+", "-", files[0].name.partition(".")[0]).strip("-")[:40] or "data"
    digest = hashlib.sha256(repr(files).encode(errors="replace")).hexdigest()[:6]
    return f"{stem}-{digest}"


def _local_path(job: Job, pattern: str) -> str:
    """A dataset that the run has trained on keeps its commit, unless `pattern` names a revision."""
    path = pattern
    if (name := names.parse(pattern)) is not None:
        trained_on = names.origins_of(job.data.files)
        earlier = trained_on if name.revision is None else ()
        fields = next((dataset.fields for dataset in trained_on if dataset.repository == name.repository), ())
        splits = ("test", "validation", "train")
        copy = copies.fetch(name, key=DATA, default_splits=splits, earlier=earlier, fields=fields)
        path = str(copy.path)
    texts = None if job.data.source == "images" else conversion.texts_beside(Path(path))
    return str(texts or path)


def _files_to_score(patterns: Sequence[str], *, records: bool) -> list[Path]:
    splits = find_splits(patterns, None, Path.cwd(), held_out=1.0, records=records)
    test = [path for path, reason in splits.skipped.items() if reason == "the test split"]
    return [*(test or splits.validation or splits.train)]


def _image_folders(patterns: Sequence[str]) -> list[Path]:
    folders = []
    for pattern in patterns:
        root = Path(pattern).expanduser().absolute()
        inner = sorted(root.iterdir()) if root.is_dir() else []
        words_of = {path: {*re.split(r"[-._ 0-9]+", path.name.casefold())} for path in inner if path.is_dir()}
        splits = {split: [path for path in words_of if words_of[path] & words] for split, words in SPLIT_NAMES.items()}
        folders += (splits["train"] and (splits["test"] or splits["validation"])) or [root]
    return folders


def shuffled(count: int) -> list[int]:
    """The indices of `count` samples in a fixed random order, so that the first ones are representative."""
    return np.random.default_rng(0).permutation(count).tolist()
