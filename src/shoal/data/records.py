"""A corpus of records: JSON Lines, CSV, Parquet, or what the `datasets` library has saved. Each record is a sample."""

from __future__ import annotations

import hashlib
import json
from array import array
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import count, islice
from pathlib import Path
from typing import TypeVar

import numpy as np
from numpy.typing import NDArray

from shoal.data import documents, formats, text, tokens, turns
from shoal.data.chat import Template
from shoal.data.documents import Document
from shoal.data.packing import MARKS, Marking
from shoal.data.text import TextCorpus
from shoal.data.tokenizer import Part, Tokenizer
from shoal.errors import UserError

FORMAT = 2
"""Cache version. Increase it when the same records would give different tokens or a different held-out split."""
FIRST = 100
"""Number of records inspected to detect a file's fields."""


Sample = str | list[turns.Turn]
T = TypeVar("T")


@dataclass(frozen=True, slots=True, kw_only=True)
class File:
    """A file of records; `fields` are those that are read."""

    document: Document
    read: formats.Reader
    fields: tuple[str, ...]

    def samples(self, make: Callable[[Sample], T]) -> Iterator[T]:
        """Apply `make` to each sample. Raises `UserError` for an invalid record."""
        for number, record in enumerate(self.read(self.document, self.fields), 1):
            try:
                sample = turns.read(record, self.fields)
                made = make(sample) if sample else None
            except ValueError as error:
                raise UserError(f"{self.document.path.name}: record {number} {error}", key="data.files") from error
            if made is not None:
                yield made


def load_records(
    files: Sequence[Path],
    *,
    tokenizer: Tokenizer,
    template: Template,
    sequence: int,
    held_out: float,
    encoding: str | None = None,
    fields: Sequence[str] | None = None,
    pack: bool = True,
) -> TextCorpus:
    """The corpus of the records in `files`. Tokens are read from the cache, or written there first.

    About the share `held_out` of the records is held out, chosen by a hash of their content so that duplicates fall in
    the same split.

    Args:
        template: the chat template.
        encoding: the fallback encoding; see `shoal.data.documents`.
        fields: the fields to read; None detects them by name.
        pack: whether samples share windows; see `shoal.data.packing`.

    Raises:
        UserError: a file cannot be read, or the fields to train on are ambiguous.
    """
    parts = (FORMAT, "records", tokenizer.digest, template.digest, float(held_out), encoding, fields)

    def write(path: Path) -> None:
        there, left_out, damaged = find(files, encoding, fields)
        held = _hold_out(there, held_out)
        end = tokenizer.decode(tokenizer.end)

        def render(sample: Sample) -> list[Part]:
            return [(sample + end, True)] if isinstance(sample, str) else template(sample)

        train, apart = (_rendered(there, chosen, render) for chosen in (~held, held))
        about = {"no_text": left_out, "damaged": damaged, "vocab": tokenizer.vocab}
        tokens.write(path, train, apart, Marking(tokenizer), about, marks=MARKS)

    found = text.cached(files, parts, write)
    return text.checked(TextCorpus(found, tokenizer=tokenizer, sequence=sequence, pack=pack), held_out)


def find(
    files: Sequence[Path], encoding: str | None, fields: Sequence[str] | None
) -> tuple[list[File], list[int], list[int]]:
    """The record files, the indices of skipped files, and the indices of files with invalid characters."""
    places = {path: place for place, path in enumerate(files)}
    there = [path for path in files if formats.reader(path) and not _is_excluded(path, places)]
    binary = [path for path in there if path.suffix.lower() in formats.BINARY]
    textual = [path for path in there if path not in binary]
    if not textual and not binary:
        known = ", ".join([*formats.TEXTUAL, *formats.BINARY])
        hint = f'supported are {known}; for plain text write source = "files"'
        raise UserError(f"{files[0].name} is not a record file", key="data.files", hint=hint)
    found = documents.find(textual, encoding) if textual else documents.Found(documents=[], no_text=[], damaged=[])
    whole = [*found.documents, *(documents.find(binary, documents.BYTES).documents if binary else ())]
    made: list[File] = []
    for document in sorted(whole, key=lambda document: places[document.path]):
        read = formats.reader(document.path)
        assert read is not None
        if first := list(islice(read(document, None), FIRST)):
            chosen = turns.fields_of(first, document.path.name, fields)
            made.append(File(document=document, read=read, fields=chosen))
    left_out = {*files} - {*there} | {textual[place] for place in found.no_text}
    told = [places[path] for path in left_out if not _is_metadata(path)]
    return made, sorted(told), [places[textual[place]] for place in found.damaged]


def _is_metadata(path: Path) -> bool:
    """Whether `path` is a metadata or cache file of the `datasets` library."""
    return path.name in ("dataset_info.json", "dataset_dict.json", "state.json") or path.name.startswith("cache-")


def _is_excluded(path: Path, given: dict[Path, int]) -> bool:
    """Whether `path` is metadata, or belongs to a split other than "train" of a saved dataset."""
    if _is_metadata(path):
        return True
    split = path.parent
    if path.suffix != ".arrow" or split.name == "train" or not (split.parent / "dataset_dict.json").is_file():
        return False
    return any(other.parent == split.parent / "train" for other in given)


def _hold_out(there: Sequence[File], share: float) -> NDArray[np.bool_]:
    """A mask of the held-out samples."""
    digests = array("Q", (digest for file in there for digest in file.samples(_digest)))
    found = np.array(digests, np.uint64)
    quota = min(len(found) - 1, max(1, round(share * len(found)))) if share else 0
    if quota <= 0:
        return np.zeros(len(found), np.bool_)
    return found <= np.partition(found, quota - 1)[quota - 1]


def _digest(sample: Sample) -> int:
    said = json.dumps(sample).encode()
    return int.from_bytes(hashlib.blake2b(said, digest_size=8).digest(), "big")


def _rendered(
    there: Sequence[File], chosen: NDArray[np.bool_], make: Callable[[Sample], list[Part]]
) -> Iterator[list[list[Part]]]:
    """The chosen samples as `tokens.write` takes them: documents of one piece."""
    at = count()

    def one(sample: Sample) -> list[list[Part]]:
        return [make(sample)] if chosen[next(at)] else []

    return (made for file in there for made in file.samples(one) if made)
