"""Removes from a run's token file the samples that its data no longer gives. The others keep their splits and order."""

from __future__ import annotations

import copy
import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import accumulate, compress, pairwise
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from shoal.data import tokens
from shoal.data.accounting import HELD_OUT, TRAINING
from shoal.data.packing import BEGINS, Origins
from shoal.data.tasks import ImageCorpus, SequenceCorpus
from shoal.data.text import TextCorpus

type StoredCorpus = TextCorpus | SequenceCorpus | ImageCorpus
type Ids = NDArray[Any]
SEAM = 8
"""The tokens beside a cut through a document, which may differ from those of the whole one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Filtered:
    """The training and the held-out samples of a token file, with None for those that are removed.

    Args:
        relabelled: the number of samples in which other tokens are learned than before.
    """

    earlier: tokens.Tokens
    splits: Sequence[Sequence[Ids | None]]
    relabelled: int

    @property
    def removed(self) -> list[int]:
        """The number of samples of each split."""
        return [sum(sample is None for sample in split) for split in self.splits]

    def write(self, path: Path) -> None:
        about = copy.deepcopy(dict(self.earlier.about))
        for number, (name, split) in enumerate(zip((TRAINING, HELD_OUT), self.splits, strict=True)):
            _describe(about, number, [sample is not None for sample in split])
            with suppress(LookupError):
                counted = about["accounting"]["kept"][name]
                counted["count"] = max(0, counted["count"] - self.removed[number])
        if "images" in about:
            described = [about["settings"]["identity"], about["images"]]
            about["settings"]["identity"] = hashlib.sha256(repr(described).encode()).hexdigest()[:16]
        train, held_out = ([(sample for sample in split if sample is not None)] for split in self.splits)
        ids = 1 << 8 * self.earlier.train.itemsize  # so that the tokens keep their type
        vocab = about.get("vocab", ids)
        tokens.write(path, train, held_out, tokens.Verbatim(vocab), about, marks=ids // vocab)


def filtered(earlier: tokens.Tokens, current: Sequence[StoredCorpus], *, keeps_held_out: bool) -> Filtered:
    """`earlier` with only the samples that one of the `current` corpora has, in either split.

    Args:
        keeps_held_out: no held-out sample is removed or changed.
    """
    samples = [sample for corpus in current for split in _samples(corpus.rows, corpus) for sample in split]
    key = _key_for(earlier.about)
    exact = {*map(_digest, samples)}
    by_key = {key(sample): sample for sample in samples}
    before = _samples(earlier, current[0])
    known = {key(sample) for split in before for sample in split}
    uncut = [sample for name, sample in by_key.items() if name not in known] if is_raw_text(earlier) else []

    def as_now(sample: Ids) -> Ids | None:
        if _digest(sample) in exact or any(_is_end_of(sample, document) for document in uncut):
            return sample
        found = by_key.get(key(sample))
        return found if found is None or "vocab" in earlier.about else sample

    splits = [[*map(as_now, before[0])], before[1] if keeps_held_out else [*map(as_now, before[1])]]
    pairs = (pair for both in zip(before, splits, strict=True) for pair in zip(*both, strict=True))
    return Filtered(
        earlier=earlier, splits=splits, relabelled=sum(new is not None and new is not old for old, new in pairs)
    )


def is_raw_text(found: tokens.Tokens) -> bool:
    """Whether the file holds documents without marks, one of which may be cut between the splits."""
    return "vocab" not in found.about and "settings" not in found.about


def _samples(found: tokens.Tokens, like: StoredCorpus) -> list[list[Ids]]:
    """The samples or documents of each split of a file. `like` is a corpus of the same kind."""

    def starts(number: int, ids: Ids) -> Iterator[int]:
        if isinstance(like, ImageCorpus):
            yield from accumulate((size for size, _ in found.about["images"][number]), initial=0)
        elif isinstance(like, SequenceCorpus):
            rows = like.layout.rows
            yield from (np.flatnonzero(ids == found.about["settings"]["separator"])[rows - 1 :: rows] + 1).tolist()
        elif "vocab" in found.about:
            yield from np.flatnonzero(ids >= BEGINS * found.about["vocab"]).tolist()
        else:
            yield from accumulate(map(len, tokens.split_after(ids, like.end[-1]) if like.end else ()))

    return [
        [ids[start:stop] for start, stop in pairwise(sorted({0, *starts(number, ids), len(ids)}))]
        for number, ids in enumerate(map(np.asarray, (found.train, found.held_out)))
    ]


def _key_for(about: Mapping[str, Any]) -> Callable[[Ids], bytes]:
    """A function that identifies a sample without its marks, or without the number of its class."""
    if "vocab" in about:
        return lambda sample: _digest(sample % about["vocab"])
    if "images" not in about and about.get("settings", {}).get("labels"):
        return lambda sample: _digest(sample[:-2])
    return _digest


def _digest(ids: Ids) -> bytes:
    return hashlib.sha256(np.ascontiguousarray(ids)).digest()[:8]


def _is_end_of(piece: Ids, document: Ids) -> bool:
    """Whether `piece` is the beginning or the end of `document`."""
    count = len(piece) - min(SEAM, len(piece) // 2)
    return np.array_equal(piece[:count], document[:count]) or np.array_equal(piece[-count:], document[-count:])


def _describe(about: dict[str, Any], split: int, kept: Sequence[bool]) -> None:
    """Reduce the footer's lists of the samples of one split to those that are `kept`."""
    for name in ("images", "origins", "places"):
        if name not in about:
            continue
        listed = about[name][split]
        if isinstance(listed, list):
            about[name][split] = [*compress(listed, kept)]
            continue
        earlier = Origins.from_json(listed, len(kept))
        origins = Origins(earlier[sample] for sample in compress(range(len(kept)), kept))
        about[name][split] = origins.to_json()
