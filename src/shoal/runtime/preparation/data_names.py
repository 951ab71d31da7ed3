"""Replaces the names of datasets on the Hub in a fine-tuning job's data with the paths of their copies."""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from shoal.data import conversion
from shoal.data.hub_datasets import copies, names
from shoal.errors import Notice, UserError
from shoal.job import Job
from shoal.runtime.preparation.interpretation import reads_images
from shoal.utils import toml


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalData:
    """The `paths` for a key of the job, and the `datasets` on the Hub whose copies are among them."""

    paths: list[str]
    datasets: list[copies.Copy]


def localised(job: Job, earlier_jobs: Iterable[Job]) -> dict[str, LocalData]:
    """``data.files`` and, if `job` has it, ``data.validation``. Datasets that the cache lacks are downloaded.

    Args:
        earlier_jobs: those of the runs that may be resumed, by preference. Their datasets keep their commits.

    Raises:
        UserError: a dataset cannot be had.
    """
    earlier = [dataset for each in earlier_jobs for dataset in names.origins_of(_data_of(each))]
    training = _local(job, job.data.files, earlier, key="DATA", default_splits=["train"])
    if not job.data.validation:
        _mention_held_out_split(job, training)
        return {"data.files": training}
    earlier += [copy.dataset for copy in training.datasets]
    validation = _local(job, job.data.validation, earlier, key="--validation", default_splits=["validation", "test"])
    return {"data.files": training, "data.validation": validation}


def _data_of(job: Job) -> list[str]:
    return [*job.data.files, *(job.data.validation or ())]


def _local(
    job: Job, texts: Sequence[str], earlier: Sequence[names.PinnedDataset], *, key: str, default_splits: Sequence[str]
) -> LocalData:
    paths = list[str]()
    datasets = list[copies.Copy]()
    for text in texts:
        path = text
        if (name := names.parse(text, key=key)) is not None:
            pinned = [*earlier, *(copy.dataset for copy in datasets)]
            copy = copies.fetch(name, key=key, default_splits=default_splits, earlier=pinned, fields=job.data.fields)
            datasets.append(copy)
            path = str(copy.path)
            if copy.images and not copy.path.is_dir() and reads_images(job):
                hint = f"set data.fields to {toml.inline([copy.images[0], 'FIELD'])}"
                raise UserError("it is not clear which field is the class of an image", key=key, value=text, hint=hint)
        if (other_fields := conversion.texts_beside(Path(path))) is not None and not reads_images(job):
            path = str(other_fields)
        paths.append(path)
    return LocalData(paths=paths, datasets=datasets)


def _mention_held_out_split(job: Job, training: LocalData) -> None:
    name = next((copy.held_out for copy in training.datasets if copy.held_out is not None), None)
    if name is not None and job.data.held_out:
        problem = f"the dataset's split {name.rpartition(':')[2]!r} is not used, and a share of DATA is held out"
        warnings.warn(f"{problem}; to evaluate on it, write --validation {name}", Notice, stacklevel=3)
