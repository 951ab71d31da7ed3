"""The one reading of local inputs that precedes training. It finds their faults, sizes and hashes."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from shoal.data import formats, token_arrays
from shoal.data.accounting import Place
from shoal.data.decoding import Losses, UndecodableError
from shoal.data.record_texts import Dropped
from shoal.data.shards import readers
from shoal.data.shards.parts import Content, Part, Reading, digest_of, fingerprint, hash_of
from shoal.data.shards.readers import UnusableFileError
from shoal.data.splits import Splits
from shoal.data.tokenizer import character_start
from shoal.utils import progress

NOT_RECORDS = "not a file of records"
EXCERPTS = 8
"""Excerpts per shard, by which its tokens are estimated."""
EXCERPT_BYTES = 192
LEAD_BYTES = 24
"""The text before an excerpt that is kept with it, so that a word that is cut counts correctly."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Scanned:
    """A part with its measures.

    Args:
        bytes: of its text, or the number of its ready ids.
        documents: those that are not empty.
        excerpts: each with its lead.
        prints: the `fingerprint` and the length of each of those documents; None for a remote part.
    """

    part: Part
    bytes: int
    documents: int = 0
    has_ids: bool = False
    excerpts: Sequence[tuple[str, str]] = ()
    prints: NDArray[np.int64] | None = None

    def divided(self, tail: float) -> tuple[Scanned, Scanned]:
        """The part without the share `tail` at its end, and that end."""
        nbytes = round(tail * self.bytes)
        documents = round(tail * self.documents)
        head = self.part.model_copy(update={"tail": tail})
        return (
            replace(self, part=head, bytes=self.bytes - nbytes, documents=self.documents - documents),
            replace(self, part=head.model_copy(update={"is_tail": True}), bytes=nbytes, documents=documents),
        )


class Scanner:
    """A reader of the files of one corpus, which counts in `accounting` what becomes of them."""

    def __init__(self, splits: Splits, reading: Reading, total_bytes: int) -> None:
        self.accounting = splits.accounting("document" if reading.records else "file")
        self.id_ranges = dict[str, tuple[int, int]]()
        self._splits = splits
        self._reading = reading
        self._total_bytes = total_bytes
        self._done_bytes = 0
        self._next_excerpt = reading.shard_bytes // EXCERPTS // 2

    def scan(self, paths: Sequence[Path], *, held_out: bool = False) -> list[Scanned]:
        """The parts of the files, without empty ones, and without the files that repeat another."""
        scanned = list[Scanned]()
        seen = set[str]()
        kind = self._kind_of_validation(paths) if held_out else self._reading
        losses = Losses(self.accounting)
        with progress.activity("reading the text") as show:
            for path in paths:
                size = path.stat().st_size
                found = list[Scanned]()
                done_bytes = 0
                for each in self._parts_of(path, kind, losses):
                    found.append(each)
                    done_bytes = min(size, done_bytes + each.part.bytes)
                    show(f"reading the text: {100 * (self._done_bytes + done_bytes) // max(1, self._total_bytes)} %")
                self._done_bytes += size
                if found and self._is_new(path, found, seen, held_out=held_out):
                    scanned += found
        losses.check()
        return scanned

    def _kind_of_validation(self, paths: Sequence[Path]) -> Reading:
        """The settings that select the readers of validation files, which may be plain text beside any other data."""
        records = self._reading.records and any(map(formats.reader, paths))
        arrays = self._reading.arrays and any(map(token_arrays.is_token_array, paths))
        return self._reading.model_copy(update={"records": records, "arrays": arrays})

    def _is_new(self, path: Path, found: Sequence[Scanned], seen: set[str], *, held_out: bool) -> bool:
        digest = hash_of([each.part.digest for each in found])
        count = sum(each.documents for each in found) if self._reading.records else 1
        place = Place(self._splits.name(path))
        if digest in seen:
            self.accounting.drop(place, "a copy of another", count)
            return False
        seen.add(digest)
        self.accounting.keep(place, held_out=held_out, count=count)
        return True

    def _parts_of(self, path: Path, kind: Reading, losses: Losses) -> Iterator[Scanned]:
        reader = readers.reader_for(str(path), kind, remote=False)
        if reader is None:
            self.accounting.skip(self._splits.name(path), NOT_RECORDS)
            return
        name = self._splits.name(path)
        records_before = losses.records
        try:
            for part in reader.parts(str(path), self._reading):
                documents = list(reader.read(part, self._reading))
                filled = [document for document in documents if len(document)]
                for number, document in enumerate(documents, losses.records - records_before + 1):
                    if isinstance(document, Dropped) and document.error:
                        losses.drop_record(Place(name, number), document.error)
                    elif isinstance(document, Dropped):
                        self.accounting.drop(Place(name, number), document.reason)
                losses.records += len(documents)
                ids = [document for document in filled if not isinstance(document, bytes)]
                if ids:
                    part = part.model_copy(update={"opens": False, "closes": False})
                    self._note_ids(name, np.concatenate(ids))
                if filled:
                    yield Scanned(
                        part=part.model_copy(update={"digest": digest_of(documents)}),
                        bytes=sum(map(len, filled)),
                        documents=len(filled),
                        has_ids=bool(ids),
                        excerpts=self._excerpts(filled),
                        prints=np.array([(fingerprint(document), len(document)) for document in filled], np.int64),
                    )
        except UnusableFileError as reason:
            self.accounting.drop(Place(name), str(reason))
            return
        except UndecodableError as error:
            losses.drop_file(name, path.stat().st_size, error)
        losses.nbytes += path.stat().st_size

    def _note_ids(self, file: str, ids: NDArray[Any]) -> None:
        smallest, largest = self.id_ranges.get(file, (0, 0))
        self.id_ranges[file] = (min(smallest, int(ids.min())), max(largest, int(ids.max())))

    def _excerpts(self, documents: Sequence[Content]) -> list[tuple[str, str]]:
        """The excerpts that begin in these documents. They are equally far apart throughout the corpus."""
        text = b"".join(document for document in documents if isinstance(document, bytes))
        excerpts = list[tuple[str, str]]()
        while self._next_excerpt < len(text):
            at = max(0, min(self._next_excerpt, len(text) - EXCERPT_BYTES))
            places = (max(0, at - LEAD_BYTES), at, at + EXCERPT_BYTES)
            first, start, stop = (character_start(text, place) for place in places)
            excerpts.append((text[first:start].decode(errors="replace"), text[start:stop].decode(errors="replace")))
            self._next_excerpt += max(1, self._reading.shard_bytes // EXCERPTS)
        self._next_excerpt -= len(text)
        return excerpts
