"""Replaces the names in a job's data with what the job reads: a dataset's copy or commit, or arrays of tokens."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from shoal.data import conversion
from shoal.data.formats.values import size_of
from shoal.data.hub_datasets import copies, names
from shoal.errors import Notice, UserError
from shoal.job import Job
from shoal.job.paths import absolute
from shoal.preparation import corpus_choices
from shoal.preparation.interpretation import reads_images
from shoal.utils import toml

Streaming = Literal["never", "raw text", "always"]
"""Which datasets are read on the Hub, if their files allow it. Raw text must also be large."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalData:
    """The `paths` for a key of the job, the `datasets` on the Hub that are among them, and the `reason` for them."""

    paths: list[str]
    datasets: Sequence[copies.Selection] = ()
    reason: str = ""


def localised(job: Job, earlier_jobs: Sequence[Job], *, source: str | None = None) -> dict[str, LocalData]:
    """``data.files`` and, if there is any, ``data.validation``.

    A dataset that will be a sharded corpus is named with its commit. Any other is copied, unless the cache has it.

    Args:
        earlier_jobs: those of the runs that may be resumed, by preference. Their datasets keep their commits, and are
            read in the same way.
        source: the one that the user has given.

    Raises:
        UserError: a dataset cannot be had.
    """
    is_corpus = source == corpus_choices.SHARDS or (source is None and job.model.pretrained is None)
    may_be_corpus = is_corpus or (source is None and corpus_choices.takes_shards(job))
    locator = _Locator(job, earlier_jobs)
    streaming: Streaming = "always" if is_corpus else "raw text" if may_be_corpus else "never"
    training = locator.locate(job.data.files, "DATA", ["train"], streaming)
    located = {"data.files": training}
    if job.data.validation:
        streaming = "always" if is_corpus or any(map(names.pinned, training.paths)) else "never"
        located["data.validation"] = locator.locate(
            job.data.validation, "--validation", ["validation", "test"], streaming
        )
    else:
        _mention_held_out_split(job, training)
    is_as_typed = job.data.shares is not None or any(_reads_as_typed(job, each) for each in earlier_jobs)
    if may_be_corpus and not training.datasets and not is_as_typed:
        for key, (paths, reason) in corpus_choices.divided_arrays(job, resumes=bool(earlier_jobs)).items():
            located[key] = LocalData(paths=paths, reason=reason)
    return located


def _reads_as_typed(job: Job, earlier: Job) -> bool:
    """Whether `earlier` has read the job's files as text, records or a mixture, whatever else is among them."""
    has_same_files = absolute(job.data.files, job.base) == absolute(earlier.data.files, earlier.base)
    return has_same_files and (earlier.data.source != corpus_choices.SHARDS or earlier.data.shares is not None)


class _Locator:
    """Finds the datasets of one job, so that a repository has the same commit in all its names."""

    def __init__(self, job: Job, earlier_jobs: Sequence[Job]) -> None:
        self._job = job
        self._earlier_paths = [
            path for each in earlier_jobs for path in (*each.data.files, *(each.data.validation or ()))
        ]
        self._pinned = names.origins_of(self._earlier_paths)

    def locate(self, texts: Sequence[str], key: str, default_splits: Sequence[str], streaming: Streaming) -> LocalData:
        paths = list[str]()
        datasets = list[copies.Selection]()
        for text in texts:
            path = text
            if (name := names.parse(text, key=key)) is not None:
                fetcher = copies.Fetcher(name, key, self._pinned)
                selection = fetcher.select(default_splits)
                if selection.images and streaming == "always":
                    problem = "this is a dataset of images, and a language model reads text"
                    raise UserError(problem, key=key, value=text, hint="`shoal finetune` trains an image model on it")
                if self._is_streamed(fetcher, selection, streaming):
                    fetcher.record_use()
                    path = str(selection.dataset)
                else:
                    selection = fetcher.copy(default_splits, self._job.data.fields)
                    self._check_images(selection, key, text)
                    path = str(selection.path)
                datasets.append(selection)
                self._pinned.append(selection.dataset)
            if (other_fields := conversion.texts_beside(Path(path))) is not None and not self._reads_images():
                path = str(other_fields)
            paths.append(path)
        reason = f"from the Hub: {' '.join(str(each.dataset) for each in datasets)}" if datasets else ""
        return LocalData(paths=paths, datasets=datasets, reason=reason)

    def _is_streamed(self, fetcher: copies.Fetcher, selection: copies.Selection, streaming: Streaming) -> bool:
        dataset = selection.dataset
        if streaming == "never":
            return False
        if str(dataset) in self._earlier_paths:
            return True
        if str(dataset) in map(str, names.origins_of(self._earlier_paths)):
            return False
        if streaming == "always":
            return bool(fetcher.listing(dataset).first_records)
        if selection.images or fetcher.has_copy(dataset):
            return False
        listing = fetcher.listing(dataset)
        if listing.size < corpus_choices.LARGE_BYTES or not (records := listing.first_records):
            return False
        if dataset.rows is not None and len(dataset.rows) * size_of(records) < corpus_choices.LARGE_BYTES * len(
            records
        ):
            return False
        return corpus_choices.is_raw_text(self._job, corpus_choices.Sample(dataset.repository, records))

    def _reads_images(self) -> bool:
        return self._job.model.pretrained is not None and reads_images(self._job)

    def _check_images(self, copy: copies.Copy, key: str, text: str) -> None:
        if copy.images and not copy.path.is_dir() and self._reads_images():
            hint = f"set data.fields to {toml.inline([copy.images[0], 'FIELD'])}"
            raise UserError("it is not clear which field is the class of an image", key=key, value=text, hint=hint)


def _mention_held_out_split(job: Job, training: LocalData) -> None:
    name = next((copy.held_out for copy in training.datasets if copy.held_out is not None), None)
    if name is not None and job.data.held_out:
        problem = f"the dataset's split {name.rpartition(':')[2]!r} is not used, and a share of DATA is held out"
        warnings.warn(f"{problem}; to evaluate on it, write --validation {name}", Notice, stacklevel=3)
