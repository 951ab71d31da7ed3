"""The files of a dataset that is read on the Hub, and their division into pieces that can be requested singly.

Only a few files are inspected, however many there are. What is learned is kept in the cache, beside the copies.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import islice, pairwise
from pathlib import Path
from typing import Any, Literal

from pydantic import BaseModel, ConfigDict, Field

from shoal.data.formats import Entry, Record
from shoal.data.hub_datasets import remote_records
from shoal.data.hub_datasets.names import PinnedDataset, file_name
from shoal.data.hub_datasets.remote_files import RemoteFile
from shoal.data.record_texts import document_of, is_needed
from shoal.utils import progress
from shoal.utils.files import write_whole

FIRST_RECORDS = 20
ALL_FOOTERS = 32
SAMPLED_FOOTERS = 4
"""Of more Parquet files than `ALL_FOOTERS`, so many are inspected, and the others are taken to be like them."""
FEW_GROUPS = 8
SMALL_FILE_BYTES = 1 << 25
"""A small file with few row groups, whose footer is unknown, stays whole, since its last group may be nearly empty."""


class Piece(BaseModel):
    """The records of a `file` from `start` to `stop`. The values may come from another member.

    Args:
        unit: "rows" of a Parquet file; "shares", of which its row groups make `shares` equal ones; or the "bytes" in
            which the lines of a JSON Lines file begin.
        fields: those that hold the text.
    """

    model_config = ConfigDict(frozen=True, extra="forbid")
    file: RemoteFile
    fields: list[str] = Field(min_length=1, max_length=100)
    unit: Literal["rows", "shares", "bytes"]
    start: int = Field(ge=0, le=1 << 60)
    stop: int = Field(ge=0, le=1 << 60)
    shares: int = Field(default=1, ge=1)

    def records(self, *, exact: bool = True) -> Iterator[Entry]:
        """Those for `document_of`. Raises a `UserError` if the file is damaged, and as `RemoteFile.read` does."""
        span = range(self.start, self.stop)
        if self.unit == "bytes":
            return remote_records.json_records(self.file, span)
        if self.unit == "shares":
            firsts = remote_records.first_rows(self.file)
            groups = len(firsts) - 1
            span = range(*(firsts[min(groups, groups * share // self.shares)] for share in (self.start, self.stop)))
        columns = [name for name in remote_records.column_names(self.file) if is_needed(name, self.fields, exact=exact)]
        return remote_records.parquet_records(self.file, span, columns)


Pieces = Iterator[tuple[Piece, int]]
"""Each with an estimate of its bytes of text."""


@dataclass(frozen=True)
class Listing:
    """The `files` of a `dataset`'s split, in the order of their records."""

    dataset: PinnedDataset
    files: Sequence[RemoteFile]

    @property
    def size(self) -> int:
        """The bytes of all files."""
        return sum(file.size for file in self.files)

    @cached_property
    def first_records(self) -> list[Record]:
        """The first records of the split; none if it cannot be read in pieces, and so has to be copied."""
        if self._is_parquet:
            read = partial(remote_records.parquet_records, self.files[0], range(FIRST_RECORDS), None)
            return self._remembered("records", None, lambda: [each for each in read() if isinstance(each, dict)])
        if self.files and self.dataset.rows is None and all(remote_records.is_json(file.path) for file in self.files):
            return self._remembered("records", None, lambda: list(islice(self._json_head[0], FIRST_RECORDS)))
        return []

    def pieces(self, fields: Sequence[str], piece_bytes: int) -> Pieces:
        """Pieces of about `piece_bytes` of text, where row groups and compression allow that.

        Raises:
            UserError: a file is damaged, or the Hub does not provide it.
        """
        if not self._is_parquet:
            return self._lines([*fields], piece_bytes)
        if self.dataset.rows is not None or len(self.files) <= ALL_FOOTERS:
            return self._rows([*fields], piece_bytes)
        return self._shares([*fields], piece_bytes)

    @property
    def _is_parquet(self) -> bool:
        return bool(self.files) and all(remote_records.is_parquet(file.path) for file in self.files)

    @cached_property
    def _json_head(self) -> tuple[list[Record], int]:
        return remote_records.json_head(self.files[0])

    def _remembered(self, kind: str, question: object, ask: Callable[[], Any]) -> Any:
        digest = hashlib.sha256(json.dumps([self.dataset.split, question]).encode()).hexdigest()[:16]
        return remembered(self.dataset.stem.parent / "listings" / f"{kind}-{digest}.json", ask)

    def _row_groups(self, file: RemoteFile, fields: list[str]) -> list[tuple[int, int]]:
        return self._remembered("groups", [file.path, fields], partial(remote_records.row_groups, file, fields))

    def _rows(self, fields: list[str], piece_bytes: int) -> Pieces:
        """Runs of row groups, from the footers of the files up to the last selected record."""
        selected = self.dataset.rows or range(1 << 60)
        first = 0  # the number of the file's first row in the split
        for file in progress.counted(self.files, "inspecting the dataset's files", len(self.files)):
            if first >= selected.stop:
                continue
            row = 0
            for count, nbytes in _joined(self._row_groups(file, fields), piece_bytes):
                start = max(row, selected.start - first)
                row += count
                stop = min(row, selected.stop - first)
                if start < stop:
                    piece = Piece(file=file, fields=fields, unit="rows", start=start, stop=stop)
                    yield piece, max(1, nbytes * (stop - start) // count)
            first += row

    def _shares(self, fields: list[str], piece_bytes: int) -> Pieces:
        """Equal shares of each file's row groups, whose number is predicted from its size."""
        sampled = self.files[:: math.ceil(len(self.files) / SAMPLED_FOOTERS)]
        sampled_size = sum(file.size for file in sampled)
        group_bytes = [nbytes for file in sampled for _, nbytes in self._row_groups(file, fields)]
        groups_per_piece = max(1, round(piece_bytes * len(group_bytes) / max(1, sum(group_bytes))))
        for file in self.files:
            groups = round(len(group_bytes) * file.size / sampled_size)
            nbytes = sum(group_bytes) * file.size // sampled_size
            is_whole = groups < FEW_GROUPS and nbytes <= SMALL_FILE_BYTES
            shares = 1 if is_whole else max(1, groups // groups_per_piece)
            for share in range(shares):
                piece = Piece(file=file, fields=fields, unit="shares", start=share, stop=share + 1, shares=shares)
                yield piece, max(1, nbytes // shares)

    def _lines(self, fields: list[str], piece_bytes: int) -> Pieces:
        """Byte ranges of JSON Lines files. A compressed file can be read only from its start."""

        def measure() -> float:
            records, nbytes = self._json_head
            texts = (document_of(record, fields, self.files[0].name, exact=True) for record in records)
            return sum(map(len, texts)) / nbytes

        text_per_byte = self._remembered("density", fields, measure)
        for file in self.files:
            nbytes = int(text_per_byte * file.size)
            count = 1 if remote_records.is_compressed(file.path) else max(1, round(nbytes / piece_bytes))
            for start, stop in pairwise(file.size * number // count for number in range(count + 1)):
                yield Piece(file=file, fields=fields, unit="bytes", start=start, stop=stop), max(1, nbytes // count)


def _joined(groups: Sequence[tuple[int, int]], piece_bytes: int) -> Iterator[tuple[int, int]]:
    """The rows and bytes of consecutive row groups that together have about `piece_bytes`."""
    rows = 0
    nbytes = 0
    for group_rows, group_bytes in groups:
        if rows and nbytes + group_bytes / 2 > piece_bytes:
            yield rows, nbytes
            rows = 0
            nbytes = 0
        rows += group_rows
        nbytes += group_bytes
    if rows:
        yield rows, nbytes


def listing_of(dataset: PinnedDataset, ask: Callable[[], list[tuple[str, int]]]) -> Listing:
    """The listing in the cache, or else that of the paths and sizes which `ask` returns."""
    entries = remembered(dataset.stem.parent / "listings" / f"files-{file_name(dataset.split)}.json", ask)
    file = partial(RemoteFile, repository=dataset.repository, commit=dataset.commit)
    try:
        return Listing(dataset, [file(path=path, size=size) for path, size in entries])
    except ValueError:  # a path that members would refuse
        return Listing(dataset, [])


def remembered(file: Path, ask: Callable[[], Any]) -> Any:
    """The JSON value in `file`, or else the answer of `ask`, which is stored there."""
    with suppress(OSError, ValueError):
        return json.loads(file.read_bytes())
    answer = json.dumps(ask(), default=str)
    file.parent.mkdir(parents=True, exist_ok=True)
    write_whole(file, answer)
    return json.loads(answer)
