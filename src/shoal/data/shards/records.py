"""The reader of records with text or ready token ids. Each record is one document; see `shoal.data.record_texts`.

JSON Lines are read in ranges of bytes, and Parquet in ranges of a row group's rows. Of any other large file, the texts
are first copied to JSON Lines in the cache. All go through the readers of `shoal.data.formats`.
"""

from __future__ import annotations

import io
import json
import math
from collections.abc import Iterable, Iterator
from functools import lru_cache, partial
from itertools import pairwise, tee
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np

from shoal.data import compressed, decoding, formats
from shoal.data.decoding import UndecodableError
from shoal.data.formats import Entry, columnar, json_values
from shoal.data.record_texts import NO_TEXT, Dropped, document_of, is_needed, text_fields
from shoal.data.records.files import first_of
from shoal.data.shards import unpacking
from shoal.data.shards.parts import Content, Part, Reading
from shoal.data.shards.readers import ChangedPartError

REMOTE = False
LARGEST_GROUP_BYTES = 1 << 23
"""A larger row group would take too much memory and time for each of its parts."""
_COPY_FORMAT = 2


def accepts(name: str, reading: Reading) -> bool:
    return reading.records and formats.reader(Path(name)) is not None and not formats.is_metadata(Path(name))


def parts(name: str, reading: Reading) -> Iterator[Part]:
    path = Path(name)
    part = partial(Part, reader="records", file=name)
    size = path.stat().st_size
    if size * unpacking.USUAL_COMPRESSION <= reading.shard_bytes:
        yield part(bytes=size)
    elif path.suffix.lower() == ".parquet" and (places := _row_ranges(path, reading)) is not None:
        yield from (part(place=place, bytes=nbytes) for place, nbytes in places)
    elif (starts := _starts_of_json_lines(path, reading)) is not None:
        with decoding.opened(path, None, decoding.DEFERRED) as file:
            fields = _fields(json_values.in_lines(file, path.name), path, reading)
        line = 1
        for start, stop in pairwise(starts):
            yield part(place={"fields": fields, "range": [start, stop], "line": line}, bytes=stop - start)
            line += unpacking.read_range(unpacking.decompressed(path), start, stop).count(b"\n")
    else:
        for start, stop in pairwise(_record_starts(_copy(path, reading), reading.part_bytes)):
            yield part(place={"fields": None, "range": [start, stop]}, bytes=stop - start)


def read(part: Part, reading: Reading) -> list[Content]:
    path = Path(part.file)
    place = part.place
    fields = place.get("fields", ())
    if "group" in place:
        version = path.stat().st_mtime_ns
        fields, _ = _columns(path, version, reading.fields)
        table, rows_before = _table(path, version, reading.fields, place["group"])
        start, stop = place["rows"]
        entries = columnar.entries_of([(table.schema, table[start:stop])], path.name, rows_before + start + 1)
    elif fields is None:
        copied = unpacking.read_range(_copy(path, reading), *place["range"])
        try:
            return [_from_copy(json.loads(line), path) for line in copied.splitlines()]
        except ValueError:  # the range is that of another copy
            raise ChangedPartError(part.file) from None
    elif "range" in place:
        lines = io.BytesIO(unpacking.read_range(unpacking.decompressed(path), *place["range"]))
        file = io.TextIOWrapper(lines, decoding.DEFAULT, decoding.DEFERRED)
        entries = json_values.in_lines(file, path.name, place.get("line", 0))
    else:
        return list(_contents(path, reading))
    return [document_of(entry, fields, path.name, exact=bool(reading.fields)) for entry in entries]


def _fields(entries: Iterable[Entry], path: Path, reading: Reading) -> list[str]:
    """The usual fields of a file that begins with these entries. None are needed if it has no record."""
    first = first_of(entries)
    return text_fields(first, path.name, reading.fields) if first else []


def _entries(path: Path, reading: Reading) -> Iterator[Entry]:
    return formats.entries_in(formats.document_in(path, reading.encoding, hashed=False))


def _contents(path: Path, reading: Reading) -> Iterator[Content]:
    """The documents of a whole file in any format."""
    ahead, entries = tee(_entries(path, reading))
    fields = _fields(ahead, path, reading)
    del ahead  # it would keep all entries in memory
    for entry in entries:
        yield document_of(entry, fields, path.name, exact=bool(reading.fields))


def _copy(path: Path, reading: Reading) -> Path:
    """The documents of a file as JSON Lines in the cache."""

    def lines() -> Iterator[bytes]:
        for content in _contents(path, reading):
            yield json.dumps(_for_copy(content), ensure_ascii=False).encode() + b"\n"

    return unpacking.cached_copy(path, (_COPY_FORMAT, reading.fields, reading.encoding), lines)


def _for_copy(content: Content) -> dict[str, Any]:
    """Stored indexes have ranges of the copy, so the lines of texts, empty texts and ids must keep their form."""
    if isinstance(content, Dropped) and content is not NO_TEXT:
        error = content.error
        return {"dropped": content.reason, "error": error and (error.number, error.reason, error.hint)}
    return {"text": content.decode()} if isinstance(content, bytes) else {"input_ids": content.tolist()}


def _from_copy(line: dict[str, Any], path: Path) -> Content:
    if "dropped" in line:
        return Dropped.of(line["dropped"], line["error"] and UndecodableError(path.name, *line["error"]))
    return (line["text"].encode() or NO_TEXT) if "text" in line else np.array(line["input_ids"], np.int64)


def _starts_of_json_lines(path: Path, reading: Reading) -> list[int] | None:
    """The `_record_starts` of JSON Lines in UTF-8. None for other files, and if a record may exceed the limit."""
    if formats.reader(path) is not json_values.read or reading.encoding is not None:
        return None
    with compressed.opened(path) as file:
        first = file.readline(json_values.MOST).strip()
        if not first.endswith(b"}") or b"{" not in first[:4] or not file.read(64).lstrip().startswith(b"{"):
            return None
    starts = list(_record_starts(unpacking.decompressed(path), reading.part_bytes))
    return starts if all(stop - start <= json_values.MOST for start, stop in pairwise(starts)) else None


def _record_starts(path: Path, distance: int) -> Iterator[int]:
    """The starts of lines that begin a record and are about `distance` apart, and the file's size."""
    size = path.stat().st_size
    at = 0
    with path.open("rb") as file:
        while at < size:
            yield at
            file.seek(at + distance)
            at = _next_record(file)
            at = at if size - at > distance // 2 else size
    yield size


def _next_record(file: BinaryIO) -> int:
    at = file.tell()
    is_line_start = False
    while (line := file.readline(json_values.CHUNK)) and not (is_line_start and line.startswith(b"{")):
        at += len(line)
        is_line_start = line.endswith(b"\n")
    return at


def _row_ranges(path: Path, reading: Reading) -> list[tuple[dict[str, Any], int]] | None:
    """The places of a Parquet file's parts, each with its bytes of text; None if a row group is too large."""
    fields, columns = _columns(path, path.stat().st_mtime_ns, reading.fields)
    places = list[tuple[dict[str, Any], int]]()
    with columnar.parquet_file(path) as file:
        for group, (rows, stored) in enumerate(columnar.row_group_sizes(file.metadata, fields)):
            unpacked = 0
            for batch in columnar.batches_of(file, [group], columns):  # a text that repeats is stored once
                unpacked += batch.nbytes
                if max(stored, unpacked // 2) > LARGEST_GROUP_BYTES:
                    return None
            nbytes = max(stored, unpacked // 2)
            count = max(1, min(rows, round(nbytes / reading.part_bytes)))
            for start, stop in pairwise(rows * number // count for number in range(count + 1)):
                places.append(({"group": group, "rows": [start, stop]}, math.ceil(nbytes / count)))
    return places


@lru_cache(maxsize=4096)
def _columns(path: Path, version: int, given: tuple[str, ...] | None) -> tuple[list[str], list[str]]:
    """The usual fields of a Parquet file, and all columns that must be read."""
    reading = Reading(fields=given)
    fields = _fields(_entries(path, reading), path, reading)
    with columnar.parquet_file(path) as file:
        return fields, [name for name in file.schema_arrow.names if is_needed(name, fields, exact=bool(given))]


@lru_cache(maxsize=1)
def _table(path: Path, version: int, given: tuple[str, ...] | None, group: int) -> tuple[Any, int]:
    """A row group, and the number of rows before it. It is kept, because the survey reads its parts in a row."""
    _, columns = _columns(path, version, given)
    with columnar.parquet_file(path) as file:
        rows_before = sum(file.metadata.row_group(number).num_rows for number in range(group))
        return file.read_row_group(group, columns, use_threads=False), rows_before
