"""Counts the samples of an evaluation whose input the run has trained on."""

from __future__ import annotations

import hashlib
from collections.abc import Hashable, Iterator, Sequence
from itertools import groupby, pairwise
from typing import Any

import numpy as np

from shoal.data.packing import Packed
from shoal.data.tasks.images import Images
from shoal.data.tasks.store import Sequences
from shoal.errors import UserError
from shoal.evaluation.samples import run_corpus
from shoal.job import Job
from shoal.utils.progress import Tell
from shoal.utils.text import plural

_REPORTED_EVERY = 1000


def count_overlap(job: Job, dataset: Any, indices: Sequence[int], tell: Tell) -> int | None:
    """For these questions of `dataset`. None if they cannot be compared with the training data."""
    if not isinstance(dataset, Packed | Sequences | Images):
        return None
    try:
        training = run_corpus(job).train
        if type(training) is not type(dataset):
            return None
        inputs = [_input_hash(dataset, index) for index in indices]
        unseen = {*inputs}
        total = len(training.answers if isinstance(training, Packed) else training)
        for index, each in enumerate(_input_hashes(training)):
            if not index % _REPORTED_EVERY:
                tell(index, total, "training samples compared")
            unseen.discard(each)
    except UserError, OSError:
        return None
    return sum(each not in unseen for each in inputs)


def _input_hash(dataset: Any, index: int) -> Hashable:
    if isinstance(dataset, Images):
        return hash(dataset.images[index].read())
    if isinstance(dataset, Sequences):
        return hash(dataset[index][0].tobytes())
    return hashlib.sha256(np.array(dataset.exchange(index)[0], np.int64).tobytes()).digest()


def _input_hashes(dataset: Any) -> Iterator[Hashable]:
    """That of each question. The prompts of a conversation begin with each other, so it is read once."""
    if not isinstance(dataset, Packed):
        yield from (_input_hash(dataset, index) for index in range(len(dataset)))
        return
    for sample, answers in groupby(dataset.answers, key=lambda answer: int(answer[0])):
        ids = dataset.ids_of(sample)
        digest = hashlib.sha256()
        for start, stop in pairwise([0, *(offset for _, offset in answers)]):
            digest.update(ids[start:stop].tobytes())
            yield digest.digest()


def overlap_notes(overlap: int | None, samples: int) -> list[str]:
    if overlap is None:
        return ["it is not known whether the run has trained on these samples"]
    if not overlap:
        return []
    return [f"the training data has the input of {overlap:,} of {plural(samples, 'sample')}, so scores may be too high"]
