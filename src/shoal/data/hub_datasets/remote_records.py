"""Reads the records of a Parquet or JSON Lines file on the Hub, and requests only the bytes that they need."""

from __future__ import annotations

import io
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import accumulate
from operator import add
from pathlib import Path
from typing import Any, BinaryIO

from shoal.data import compressed, decoding
from shoal.data.formats import Entry, Record, columnar, json_values
from shoal.data.hub_datasets.remote_files import KEY, REQUEST_BYTES, RemoteFile
from shoal.errors import UserError

_HEAD_BYTES = 1 << 22
_DENSE_SHARE = 0.7
_FOOTERS = 32
"""Footers that stay in memory. That of a large file has several megabytes, and all its shards need it."""


def is_parquet(path: str) -> bool:
    return path.lower().endswith(".parquet")


def is_compressed(path: str) -> bool:
    return path.lower().endswith(compressed.ENDINGS)


def is_json(path: str) -> bool:
    return compressed.plain_name(Path(path.lower())).suffix in (".jsonl", ".ndjson", ".json")


# ----------------------------------------------------------------------------------------------------------- Parquet


@lru_cache(_FOOTERS)
def _footer(file: RemoteFile) -> Any:
    with columnar.explained(file.name):
        from pyarrow import parquet

        return parquet.read_metadata(file.open())


def row_groups(file: RemoteFile, fields: Collection[str]) -> list[tuple[int, int]]:
    """As `columnar.row_group_sizes`."""
    return columnar.row_group_sizes(_footer(file), fields)


def first_rows(file: RemoteFile) -> list[int]:
    """The first row of each row group, followed by the number of rows."""
    footer = _footer(file)
    return list(accumulate((footer.row_group(group).num_rows for group in range(footer.num_row_groups)), initial=0))


def _dense_end(footer: Any, groups: Sequence[int], fields: Collection[str] | None) -> int:
    """The offset at which the `fields` of these row groups end, if little else lies between them; otherwise 0."""
    columns = range(footer.num_columns) if fields is None else columnar.columns_of(footer, fields)
    chunks = [footer.row_group(group).column(column) for group in groups for column in columns]
    starts = [chunk.dictionary_page_offset or chunk.data_page_offset for chunk in chunks]
    sizes = [chunk.total_compressed_size for chunk in chunks]
    end = max(map(add, starts, sizes, strict=False), default=0)
    return end if sum(sizes) >= _DENSE_SHARE * (end - min(starts, default=0)) else 0


def column_names(file: RemoteFile) -> list[str]:
    with columnar.explained(file.name):
        return _footer(file).schema.to_arrow_schema().names


def parquet_records(file: RemoteFile, rows: range, fields: Collection[str] | None) -> Iterator[Entry]:
    """The `fields` of the `rows`. Other row groups are not downloaded, nor are large columns of other fields."""
    return columnar.entries_of(_batches(file, rows, fields), file.name, rows.start + 1)


def _batches(file: RemoteFile, rows: range, fields: Collection[str] | None) -> Iterator[tuple[Any, Any]]:
    firsts = first_rows(file)
    groups = [group for group in range(len(firsts) - 1) if firsts[group] < rows.stop and rows.start < firsts[group + 1]]
    if not groups:
        return
    with columnar.explained(file.name):
        from pyarrow import parquet

        footer = _footer(file)
        source = file.open(needed_until=_dense_end(footer, groups, fields))
        reader = parquet.ParquetFile(source, metadata=footer, buffer_size=REQUEST_BYTES, pre_buffer=False)
        schema = reader.schema_arrow
        row = firsts[groups[0]]
        for batch in columnar.batches_of(reader, groups, fields):
            wanted = batch.slice(0, rows.stop - row).slice(min(batch.num_rows, max(0, rows.start - row)))
            yield schema, wanted
            row += batch.num_rows
            if row >= rows.stop:
                return


# -------------------------------------------------------------------------------------------------------- JSON Lines


def json_records(file: RemoteFile, span: range) -> Iterator[Entry]:
    """The records whose lines begin within the bytes `span`. A compressed file is read whole."""
    if is_compressed(file.path):
        with compressed.unpacked(io.BufferedReader(file.open(), REQUEST_BYTES // 4), file.name, file.size) as lines:
            yield from (entry for line in _lines(lines, file) for entry in _entries(line, file))
        return
    raw = file.open()
    position = raw.seek(max(0, span.start - 1))
    lines = _lines(io.BufferedReader(raw, min(REQUEST_BYTES, len(span) + len(span) // 16 + 4096)), file)
    if span.start:
        position += len(next(lines, b""))  # the rest of a line that has begun earlier
    while position < span.stop and (line := next(lines, b"")):
        position += len(line)
        yield from _entries(line, file)


def json_head(file: RemoteFile) -> tuple[list[Record], int]:
    """The records in the first bytes of the file, and the number of these bytes. No records if it is not JSON Lines."""
    head = file.read(0, _HEAD_BYTES)
    records = list[Record]()
    with suppress(UserError), compressed.unpacked(io.BytesIO(head), file.name, len(head)) as lines:
        for line in _lines(lines, file):  # it usually ends with an error, within a record
            records += [entry for entry in _entries(line, file) if isinstance(entry, dict)]
    return records, len(head)


def _lines(stream: BinaryIO, file: RemoteFile) -> Iterator[bytes]:
    while line := stream.readline(json_values.MOST + 1):
        if len(line) > json_values.MOST:
            raise UserError(f"{file.name} has a record of more than {json_values.MOST:,} bytes", key=KEY)
        yield line


def _entries(line: bytes, file: RemoteFile) -> Iterator[Entry]:
    text = line.decode(decoding.DEFAULT, decoding.DEFERRED).strip()
    return json_values.in_lines(io.StringIO(text), file.name, line=0)
