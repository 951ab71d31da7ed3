"""Streams the records of JSON Lines, CSV, Parquet and Arrow files, and chooses those that are held out."""

from __future__ import annotations

import hashlib
import json
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from shoal.data import documents, formats
from shoal.data.accounting import Accounting, Place
from shoal.data.content import NotText
from shoal.data.decoding import Losses, UndecodableError
from shoal.data.documents import Document
from shoal.data.file_kinds import refuse_known_kind
from shoal.data.formats.values import size_of
from shoal.data.splits import Splits
from shoal.errors import UserError

FIRST = 100
FIRST_CHARACTERS = 1 << 24
"""The records that are inspected to detect a file's fields end at either of these."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RecordFile:
    """A file that has records. Iterating reads it from the start, and raises `UserError` if it is malformed.

    Args:
        validation: it is one of the validation files.
        first: its first records; see `FIRST`.
        count_losses: accounts for the undecodable records of its split, and refuses too many.
    """

    name: str
    validation: bool
    first: Sequence[formats.Record]
    document: Document
    count_losses: Callable[[], None] = lambda: None

    def __iter__(self) -> Iterator[tuple[Place, formats.Record]]:
        for number, record in enumerate(formats.entries_in(self.document), 1):
            if isinstance(record, UndecodableError):
                self.count_losses()
            else:
                yield Place(self.name, number), record


def open_records(splits: Splits, encoding: str | None, accounting: Accounting) -> list[RecordFile]:
    """The training files and then the validation files. Those without records are counted as skipped.

    Raises:
        UserError: a split has no record file, or a file is malformed.
        OSError: a file cannot be read.
    """
    train = _open_split(splits, encoding, accounting, validation=False)
    return train + _open_split(splits, encoding, accounting, validation=True)


def _open_split(splits: Splits, encoding: str | None, accounting: Accounting, *, validation: bool) -> list[RecordFile]:
    losses = Losses(accounting)
    firsts = dict[Path, list[formats.Record]]()

    def open_document(path: Path) -> Document:
        document = formats.document_in(path, encoding)
        entries = formats.entries_in(document) if document.size else ()
        firsts[path] = first_of(entries)
        return document

    @cache
    def count_losses() -> None:
        """Read the split once more. That is only needed if a record is undecodable."""
        for document in found:
            for number, entry in enumerate(formats.entries_in(document), 1):
                losses.records += 1
                if isinstance(entry, UndecodableError):
                    losses.drop_record(Place(splits.name(document.path), number), entry)
        losses.check()

    paths = _record_paths(splits, accounting, validation=validation)
    found, others = documents.find(paths, open_document, splits.name, losses)
    for place, reason in others:
        accounting.skip(place.file, reason)
    made = list[RecordFile]()
    for document in found:
        name = splits.name(document.path)
        if first := firsts[document.path]:
            file = RecordFile(
                name=name, validation=validation, first=first, document=document, count_losses=count_losses
            )
            made.append(file)
        else:
            if any(formats.entries_in(document)):
                count_losses()
            accounting.skip(name, "no records")
    return made


def first_of(entries: Iterable[formats.Entry]) -> list[formats.Record]:
    """The first records that can be decoded."""
    first = list[formats.Record]()
    characters = 0
    for record in islice((entry for entry in entries if isinstance(entry, dict)), FIRST):
        first.append(record)
        characters += size_of(record)
        if characters > FIRST_CHARACTERS:
            break
    return first


def _record_paths(splits: Splits, accounting: Accounting, *, validation: bool) -> list[Path]:
    """The record files of a split, in their order. The others are counted as skipped."""
    paths = splits.validation if validation else splits.train
    key = "data.validation" if validation else "data.files"
    paths = [path for path in paths if not formats.is_metadata(path)] or paths
    readable = [path for path in paths if formats.reader(path)]
    if paths and not readable:
        refuse_known_kind(paths[0], key)
        known = ", ".join([*formats.TEXTUAL, *formats.BINARY])
        hint = f'supported are {known}; for plain text write source = "files"'
        raise UserError(f"{paths[0].name} is not a record file", key=key, hint=hint)
    for path in paths:
        if not formats.reader(path):
            accounting.skip(splits.name(path), "not records")
    return readable


@contextmanager
def blaming(place: Place) -> Iterator[None]:
    """Turn a `ValueError` about a record ("has …") into a `UserError` that names it."""
    try:
        yield
    except NotText as error:
        hint = "to leave such parts out and use the text alone, write --set data.text_only=true"
        raise UserError(f"{place.file}: record {place.number} {error}", key="data.text_only", hint=hint) from error
    except ValueError as error:
        raise UserError(f"{place.file}: record {place.number} {error}", key="data.files") from error


def digest_of(sample: Any) -> int:
    """A 64-bit hash of JSON values."""
    return int.from_bytes(hashlib.blake2b(json.dumps(sample, default=str).encode(), digest_size=8).digest(), "big")


def hold_out(digests: Iterable[int], share: float) -> NDArray[np.bool_]:
    """A mask of about this share of the samples, and at least one of several. Equal samples fall in the same split."""
    found = np.array(array("Q", digests), np.uint64)
    quota = min(len(found) - 1, max(1, round(share * len(found)))) if share else 0
    if quota <= 0:
        return np.zeros(len(found), np.bool_)
    return found <= np.partition(found, quota - 1)[quota - 1]
