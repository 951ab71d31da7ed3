"""Samples that consist of a few rows of token ids, stored in a token file and padded into batches.

In the file each row ends with a separator, an id above all others. The footer holds what is needed to make batches, so
a member of an elastic run needs nothing else.
"""

from __future__ import annotations

import hashlib
import json
from abc import ABC, abstractmethod
from array import array
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from shoal.data import tokens
from shoal.data.accounting import Accounting, Place
from shoal.data.corpus import Corpus, Example
from shoal.data.packing import Origins
from shoal.data.records import hold_out
from shoal.data.tasks.labels import classes_of, usual_spelling
from shoal.data.tokenizer import Part, Tokenizer
from shoal.errors import UserError
from shoal.utils import progress

Rows = Sequence[Any]
"""A sample's rows, each a list or an array of ids."""
_MULTIPLE = 8
"""Of a batch's width. Fewer shapes mean fewer kernels to select and fewer shapes for stages to infer."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """What one record gives.

    Args:
        digest: a hash of its input. Equal inputs fall in the same split.
        tokens: its length before truncation.
        label: its class, which becomes a last row of one id.
    """

    place: Place
    validation: bool
    samples: Sequence[Rows]
    digest: int
    tokens: int
    label: str | None = None


class Layout(ABC):
    """How the rows of a task's samples become a batch. `settings` come from the file's footer."""

    rows: ClassVar[int]
    counts_tokens: ClassVar[bool] = True
    """Whether the task's loss counts tokens rather than samples."""
    has_template: ClassVar[bool] = False
    """Whether a chat template frames the text, instead of the tokenizer's special tokens."""
    has_prompts: ClassVar[bool] = False
    """Whether its samples are conversations, which may have a system prompt."""
    needs_records: ClassVar[bool] = True
    has_bytes: ClassVar[bool] = False
    """Whether a row holds bytes instead of tokens."""

    def __init__(self, settings: Mapping[str, Any]) -> None:
        self.settings = settings

    @abstractmethod
    def batch(self, samples: Sequence[Rows], widths: Sequence[int]) -> tuple[Tensor, ...]:
        """The batch, with each row padded to its width."""

    @abstractmethod
    def texts(self, sample: Rows, tokenizer: Tokenizer) -> dict[str, list[Part]]:
        """As `Example.texts`."""


def padded(rows: Iterable[Any], width: int, fill: int, *, left: bool = False) -> Tensor:
    """The rows as one int64 matrix."""
    rows = list(rows)
    made = np.full((len(rows), width), fill, np.int64)
    for into, row in zip(made, rows, strict=True):
        into[width - len(row) if left else 0 :][: len(row)] = row
    return torch.from_numpy(made)


def attention_mask(rows: Iterable[Any], width: int, *, left: bool = False) -> Tensor:
    """1 where `padded` has a token, and 0 where it pads."""
    return padded((np.ones(len(row)) for row in rows), width, 0, left=left)


class Sequences:
    """The samples of one split. `batch` always has the same shape, which is what planners measure."""

    def __init__(self, ids: NDArray[Any], separator: int, layout: Layout) -> None:
        self._ids, self._layout = ids, layout
        ends = np.flatnonzero(ids == separator)
        self._stops = ends.reshape(-1, layout.rows)
        self._sizes = (np.diff(ends, prepend=-1) - 1).reshape(-1, layout.rows)
        self.widths: list[int] = self._sizes.max(axis=0, initial=0).tolist()

    def __len__(self) -> int:
        return len(self._stops)

    def __getitem__(self, sample: int) -> Rows:
        if not 0 <= sample < len(self):
            raise IndexError(f"sample {sample} of a dataset of {len(self)}")
        bounds = zip(self._stops[sample] - self._sizes[sample], self._stops[sample], strict=True)
        return [self._ids[start:stop].astype(np.int64) for start, stop in bounds]

    def last_ids(self) -> NDArray[np.int64]:
        """The last id of each sample, which for a classifier is its label."""
        return self._ids[self._stops[:, -1] - 1].astype(np.int64)

    def batch(self, samples: Sequence[int]) -> tuple[Tensor, ...]:
        return self._layout.batch([self[sample] for sample in samples], self.widths)

    def tight_batch(self, samples: Sequence[int]) -> tuple[Tensor, ...]:
        """As `batch`, but only about as wide as the longest of these samples."""
        longest = self._sizes[np.asarray(samples, np.int64)].max(axis=0, initial=1)
        widths = np.minimum(-(-longest // _MULTIPLE) * _MULTIPLE, self.widths)
        return self._layout.batch([self[sample] for sample in samples], widths.tolist())


class SequenceCorpus(Corpus):
    """The corpus in a file that `write` has written. A classifier's has `labels`, and `pad` is the padding's id.

    Args:
        tokenizer: loads it, which only showing text needs.
        name_of: the name of a file from its alias, where the files are known.

    Raises:
        LookupError, TypeError, ValueError, AttributeError: the file is malformed.
    """

    def __init__(
        self,
        found: tokens.Tokens,
        layout: type[Layout],
        tokenizer: Callable[[], Tokenizer],
        name_of: Callable[[str], str] = str,
    ) -> None:
        self.rows, self._load_tokenizer, settings = found, tokenizer, found.about["settings"]
        self.layout = layout(settings)
        splits = [Sequences(ids, int(settings["separator"]), self.layout) for ids in (found.train, found.held_out)]
        widths = [max(both) for both in zip(*(split.widths for split in splits), strict=True)]
        for split in splits:
            split.widths = widths
        self.train, self.held_out = self._splits = splits
        self.vocab, self.pad = int(settings["vocab"]), int(settings["pad"])
        self.labels = [str(name) for name in settings["labels"]] or None
        self.tokens_per_sample = sum(widths) if layout.counts_tokens else 1
        self.accounting = Accounting.from_json(found.about["accounting"])
        self.accounting.rename(name_of)
        self._name_of = name_of
        self.system: str | None = found.about.get("system")
        self.template_usage: object = found.about.get("template_usage")

    def class_counts(self) -> dict[str, tuple[int, int]]:
        """For each class, its numbers of training and of held-out samples."""
        if self.labels is None:
            return {}
        train, held_out = (np.bincount(split.last_ids(), minlength=len(self.labels)).tolist() for split in self._splits)
        return dict(zip(self.labels, zip(train, held_out, strict=True), strict=True))

    @cached_property
    def tokenizer(self) -> Tokenizer:
        return self._load_tokenizer()

    def encode(self, text: str) -> list[int]:
        return self.tokenizer.encode(text)

    def decode(self, tokens: Sequence[int]) -> str:
        return self.tokenizer.decode(tokens)

    def examples(self, count: int, *, held_out: bool = False) -> list[Example]:
        split = self._splits[held_out]
        origins = self.origins(split) if "places" in self.rows.about else None
        return [
            Example(
                title=f"sample {index + 1}" if origins is None else str(origins[index]),
                texts=self.layout.texts(split[index], self.tokenizer),
            )
            for index in range(min(count, len(split)))
        ]

    def origins(self, split: Sequences) -> Origins:
        """The record of each sample of `split`. Raises `LookupError` without the optional key ``places``."""
        origins = Origins.from_json(self.rows.about["places"][split is self.held_out], len(split))
        origins.rename(self._name_of)
        return origins

    def digest(self) -> str:
        described = [self.rows.digest, len(self.rows.train), self.rows.about["settings"]]
        return hashlib.sha256(json.dumps(described, sort_keys=True).encode()).hexdigest()[:16]


def write(
    path: Path,
    entries: Iterable[Entry],
    accounting: Accounting,
    *,
    settings: Mapping[str, Any],
    held_out: float,
    saved_labels: Sequence[str],
    alias: Callable[[str], str],
    labels: Sequence[str] | None = None,
    defaults: Callable[[], Mapping[str, Any]] = dict,
) -> None:
    """Write a token file. Held-out samples are shuffled, because an evaluation may read only the first ones.

    Args:
        entries: those of the training files, and then those of the validation files.
        settings: for the `Layout`, with at least the task, the size of the vocabulary and the padding's id.
        held_out: the share of the entries to hold out; 0 with validation files.
        saved_labels, labels: the saved and the declared classes of `classes_of`.
        alias: stands in for the name of a file; see `shoal.data.splits.Splits.alias`.
        defaults: returns the usual system prompt and template variables, once the entries have been read.

    Raises:
        UserError: no entry is left for training, or the classes are unusable.
    """
    spool = _Spool()
    spellings = dict[str, str]()
    for entry in progress.counted(entries, "tokenising records"):
        if entry.label is not None and not labels and (usual := usual_spelling(entry.label, spellings)) != entry.label:
            accounting.note(entry.place, f'the label "{entry.label}" is read as "{usual}"')
            entry = replace(entry, label=usual)
        if entry.validation and entry.label is not None and entry.label not in spool.first_of_class and not labels:
            accounting.drop(entry.place, "its class is not in the training data")
        else:
            spool.add(entry)
    if not spool.training:
        reasons = "; ".join(text for label, text in accounting.rows() if label == "dropped")
        hint = f"dropped were {reasons}" if reasons else "give more data"
        raise UserError("no record is left for training", key="data.files", hint=hint)
    classes = classes_of(spool.first_of_class, saved_labels, accounting, labels) if spool.first_of_class else {}
    orders = split(spool.digests, spool.training, held_out, spool.places, accounting, spool.lengths)
    separator = max(settings["vocab"], len(classes), settings.get("separator", 0))
    accounting.rename(alias)
    about = {
        "settings": {**settings, "separator": separator, "labels": [*classes.values()]},
        "places": [spool.origins(order, alias).to_json() for order in orders],
        "accounting": accounting.to_json(),
        **defaults(),
    }
    numbers = {label: number for number, label in enumerate(classes)}
    train, held = (([spool.ids_of(k, numbers, separator)] for k in order) for order in orders)
    tokens.write(path, train, held, tokens.Verbatim(separator + 1), about)


def split(
    digests: Sequence[int],
    training: int,
    share: float,
    places: Sequence[Place],
    accounting: Accounting,
    lengths: Sequence[int] | None = None,
) -> tuple[list[int], list[int]]:
    """The indices of the samples to train on, in order, and of those held out, shuffled. Counts them as kept.

    Args:
        training: the number of samples from training files. The rest are from validation files.
    """
    held = [*hold_out(digests[:training], share).tolist(), *[True] * (len(digests) - training)]
    trained = set(digests[:training]) if training < len(digests) else set[int]()
    copies = {k: places[k] for k in range(training, len(digests)) if digests[k] in trained}
    is_dropping = accounting.drop_copies(copies.values(), len(digests) - training)
    kept = [k for k in range(len(digests)) if not (is_dropping and k in copies)]
    for k in kept:
        accounting.keep(places[k], held_out=held[k], tokens=lengths[k] if lengths else None)
    return [k for k in kept if not held[k]], sorted((k for k in kept if held[k]), key=digests.__getitem__)


class _Spool:
    """Entries in compact arrays, until their splits and the order of the classes are known."""

    _END = -1

    def __init__(self) -> None:
        self._ids, self._starts, self._labels = array("i"), array("Q", [0]), list[str | None]()
        self.digests, self.lengths, self.counts, self.places = array("Q"), array("Q"), array("Q"), list[Place]()
        self.training, self.first_of_class = 0, dict[str, Place]()

    def add(self, entry: Entry) -> None:
        for row in (row for rows in entry.samples for row in rows):
            self._ids.extend([*row, self._END])
        self._starts.append(len(self._ids))
        self._labels.append(entry.label)
        self.digests.append(entry.digest)
        self.lengths.append(entry.tokens)
        self.counts.append(len(entry.samples))
        self.places.append(entry.place)
        self.training += not entry.validation
        if entry.label is not None:
            self.first_of_class.setdefault(entry.label, entry.place)

    def origins(self, order: Sequence[int], alias: Callable[[str], str]) -> Origins:
        origins = Origins(self.places[index] for index in order for _ in range(self.counts[index]))
        origins.rename(alias)
        return origins

    def ids_of(self, index: int, numbers: Mapping[str, int], separator: int) -> NDArray[Any]:
        ids = self._ids[self._starts[index] : self._starts[index + 1]]
        if (label := self._labels[index]) is not None:
            ids.extend([numbers[label], self._END])
        return np.where(np.equal(ids, self._END), separator, ids)
