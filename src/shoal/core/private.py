"""A worker's own data in a job with ``data.private``: its machine's files, or its part of a dataset that is split."""

from __future__ import annotations

import hashlib
import json
from collections import Counter
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from shoal.core.tasks import task_of
from shoal.data import Corpus, Dataset, clients
from shoal.data.splits import find_splits
from shoal.data.text import TextCorpus
from shoal.errors import UserError
from shoal.job import Job

COMMONEST = 3
"""The labels or values that an overview names for each client."""


class OwnCorpus:
    """One member's corpus. Its digest and baselines say nothing about the data; other attributes are `whole`'s."""

    def __init__(self, job: Job, whole: Corpus, train: Dataset, held_out: Dataset) -> None:
        self.whole, self.train, self.held_out, self._terms = whole, train, held_out, terms_of(job, whole)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.whole, name)

    def digest(self) -> str:
        return self._terms

    def baselines(self) -> Mapping[str, float]:
        return {}


def terms_of(job: Job, corpus: Corpus) -> str:
    """What the members' private corpora must have in common. It is compared instead of a digest of the data."""
    tokenizer = getattr(getattr(corpus, "tokenizer", None), "digest", corpus.vocab)
    labels = hashlib.sha256(json.dumps(getattr(corpus, "labels", None), default=str).encode()).hexdigest()[:8]
    return f"(private; task {task_of(job)}, sequence {job.data.sequence}, tokenizer {tokenizer}, labels {labels})"


def own_corpus(job: Job, whole: Corpus, peers: Sequence[str], me: str) -> Any:
    """The corpus of the worker `me`, as an `OwnCorpus`. With ``data.clients``, `whole` is split among `peers`."""
    if job.data.split is None:
        return OwnCorpus(job, whole, whole.train, whole.held_out)
    return OwnCorpus(job, whole, *_split(job, whole, len(peers)).of(whole, sorted(peers).index(me)))


@dataclass(frozen=True, slots=True, kw_only=True)
class Client:
    """A client's numbers of records or samples, and the share of its commonest labels or values."""

    name: str
    training: int
    held_out: int
    commonest: Mapping[str, float]


def overview(job: Job, whole: Corpus, peers: Sequence[str]) -> list[Client]:
    """The clients of a job with ``data.clients``.

    Raises:
        UserError: the data cannot be split like that.
    """
    split, groups = _split(job, whole, len(peers)), [Counter[Hashable]() for _ in peers]
    for owner, group in zip(split.train.tolist(), split.groups, strict=False):
        groups[owner][group] += 1
    train, held_out = (np.bincount(owners, minlength=len(peers)).tolist() for owners in (split.train, split.held_out))
    return [
        Client(
            name=name,
            training=train[k],
            held_out=held_out[k],
            commonest={str(group): count / train[k] for group, count in groups[k].most_common(COMMONEST)},
        )
        for k, name in enumerate(sorted(peers))
    ]


_last: dict[str, clients.Split] = {}  # simulated workers share it


def _split(job: Job, whole: Corpus, count: int) -> clients.Split:
    key = repr((whole.digest(), job.data, job.folder, job.run.seed, count))
    if key not in _last:
        made = _new_split(job, whole, count)
        _last.clear()
        _last[key] = made
    return _last[key]


def _new_split(job: Job, whole: Corpus, count: int) -> clients.Split:
    data, how = job.data, job.data.split
    assert how is not None
    if getattr(whole.train, "in_order", False):
        raise UserError("an iterable dataset cannot be split", key="data.clients", hint="give it a length and indices")
    if (units := clients.units(whole.train)) < count:
        problem = f"the training set has {units:,} samples, too few for {count:,} clients"
        raise UserError(problem, key="data.clients", hint="use fewer workers, or more data")
    if how.by == "label":
        return clients.by_dirichlet(clients.labels_of(whole), count, how.alpha, job.run.seed)
    if how.field is None:
        return clients.in_shards(whole, count) if how.by == "shards" else clients.at_random(whole, count, job.run.seed)
    if data.source != "records" or not isinstance(whole, TextCorpus):
        problem, hint = "only the records of a causal language model are split by a field", 'write "label" or "shards"'
        raise UserError(problem, key="data.clients.by", value="field", hint=hint)
    splits = find_splits(data.files, data.validation, job.base, held_out=data.held_out)
    return clients.by_value(clients.values_of(whole, splits, data.encoding, how.field), count)
