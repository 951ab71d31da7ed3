"""Counts the samples of an evaluation whose input the run has trained on."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from shoal.analysis.evaluation.samples import run_corpus
from shoal.data.packing import Packed
from shoal.data.tasks.images import Images
from shoal.data.tasks.store import Sequences
from shoal.errors import UserError
from shoal.job import Job
from shoal.utils.progress import Tell
from shoal.utils.text import plural

_REPORTED_EVERY = 1000


def count_overlap(job: Job, dataset: Any, indices: Sequence[int], tell: Tell) -> int | None:
    """For these samples of `dataset`. None if they cannot be compared with the training data."""
    if not isinstance(dataset, Packed | Sequences | Images):
        return None
    try:
        training = run_corpus(job).train
        if type(training) is not type(dataset):
            return None
        inputs = [_input_hash(dataset, index) for index in indices]
        unseen = {*inputs}
        total = training.samples if isinstance(training, Packed) else len(training)
        for index in range(total):
            if not index % _REPORTED_EVERY:
                tell(index, total, "training samples compared")
            unseen.discard(_input_hash(training, index))
    except (UserError, OSError):
        return None
    return sum(each not in unseen for each in inputs)


def _input_hash(dataset: Any, index: int) -> int | None:
    if isinstance(dataset, Images):
        return hash(dataset.images[index].read())
    if isinstance(dataset, Sequences):
        return hash(dataset[index][0].tobytes())
    exchange = dataset.last_exchange(index)
    return None if exchange is None else hash(tuple(exchange[0]))


def overlap_notes(overlap: int | None, samples: int) -> list[str]:
    if overlap is None:
        return ["it is not known whether the run has trained on these samples"]
    if not overlap:
        return []
    return [f"the training data has the input of {overlap:,} of {plural(samples, 'sample')}, so scores may be too high"]
