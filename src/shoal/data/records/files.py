"""Streams the records of JSON Lines, CSV, Parquet and Arrow files, and chooses those that are held out."""

from __future__ import annotations

import hashlib
import json
from array import array
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from shoal.data import documents, formats
from shoal.data.accounting import Accounting, Place
from shoal.data.content import NotText
from shoal.data.documents import Document
from shoal.data.file_kinds import refuse_known_kind
from shoal.data.formats import columnar
from shoal.data.formats.values import size_of
from shoal.data.records.rules import DEFAULT_RULES, Rules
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
        rules: by which it is read.
    """

    name: str
    validation: bool
    first: Sequence[formats.Record]
    document: Document
    reader: formats.Reader
    rules: Rules = DEFAULT_RULES

    def __iter__(self) -> Iterator[tuple[Place, formats.Record]]:
        for number, record in enumerate(self.reader(self.document, None), 1):
            yield Place(self.name, number), record


def open_records(
    splits: Splits, encoding: str | None, accounting: Accounting, rules: Rules = DEFAULT_RULES
) -> list[RecordFile]:
    """The training files and then the validation files. Those without records are counted as skipped.

    Raises:
        UserError: a split has no record file, or a file is malformed.
        OSError: a file cannot be read.
    """
    made = list[RecordFile]()
    for validation, paths in enumerate((splits.train, splits.validation)):
        for document in _documents(
            paths, splits, encoding, accounting, "data.validation" if validation else "data.files"
        ):
            name = splits.name(document.path)
            reader = _reader(document.path, rules)
            if first := _first(reader(document, None), rules):
                made.append(
                    RecordFile(
                        name=name,
                        validation=bool(validation),
                        first=first,
                        document=document,
                        reader=reader,
                        rules=rules,
                    )
                )
            else:
                accounting.skip(name, "no records")
    return made


def _reader(path: Path, rules: Rules) -> formats.Reader:
    reader = formats.reader(path)
    assert reader is not None
    is_columnar = reader in (columnar.read_parquet, columnar.read_arrow)
    return columnar.read_as_stored if is_columnar and rules.are_earlier else reader


def _first(records: Iterator[formats.Record], rules: Rules) -> list[formats.Record]:
    first = list[formats.Record]()
    characters = 0
    for record in islice(records, FIRST):
        first.append(record)
        characters += size_of(record)
        if characters > FIRST_CHARACTERS and not rules.are_earlier:
            break
    return first


def _documents(
    paths: Sequence[Path], splits: Splits, encoding: str | None, accounting: Accounting, key: str
) -> list[Document]:
    """The record files among `paths`, in their order."""
    paths = [path for path in paths if not formats.is_metadata(path)] or paths
    readable = [path for path in paths if formats.reader(path)]
    if paths and not readable:
        refuse_known_kind(paths[0], key)
        known = ", ".join([*formats.TEXTUAL, *formats.BINARY])
        hint = f'supported are {known}; for plain text write source = "files"'
        raise UserError(f"{paths[0].name} is not a record file", key=key, hint=hint)
    binary = [path for path in readable if path.suffix.lower() in formats.BINARY]
    textual = [path for path in readable if path.suffix.lower() not in formats.BINARY]
    found, tables = documents.find(textual, encoding), documents.find(binary, documents.BYTES)
    whole = {each.path: each for each in (*found.documents, *tables.documents)}
    others = [(path, "not records") for path in paths if not formats.reader(path)]
    for path, reason in (*others, *documents.problems(textual, found), *documents.problems(binary, tables)):
        accounting.skip(splits.name(path), reason)
    for place in found.damaged:
        accounting.note(Place(splits.name(textual[place])), "UTF-8 with damaged characters")
    return [whole[path] for path in paths if path in whole]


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
