"""The reader of records with text or ready token ids. Each record is one document; see `shoal.data.record_texts`.

JSON Lines are read in ranges of bytes, and Parquet in ranges of a row group's rows. Of any other large file, the texts
are first copied to JSON Lines in the cache.
"""

from __future__ import annotations

import codecs
import json
import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from itertools import pairwise
from pathlib import Path
from typing import Any

from shoal.data import compressed, documents, formats
from shoal.data.documents import Document
from shoal.data.formats import columnar, json_values
from shoal.data.formats.column_types import record_decoder
from shoal.data.record_texts import IDS, document_of
from shoal.data.records.names import TEXTS
from shoal.data.shards import unpacking
from shoal.data.shards.parts import Content, Part, Reading
from shoal.data.shards.readers import NOT_TEXT, UnusableFileError
from shoal.errors import UserError

REMOTE = False
LARGEST_GROUP_BYTES = 1 << 23
"""A larger row group would take too much memory and time for each of its parts."""


def accepts(name: str, reading: Reading) -> bool:
    return reading.records and formats.reader(Path(name)) is not None and not formats.is_metadata(Path(name))


def _fields(names: Collection[str], given: Sequence[str] | None, file: str) -> list[str]:
    """The fields to read, given the `names` of those of a file's first record. It may lack some that are `given`.

    Raises:
        UserError: it has none of them.
    """
    there = [field for field in given or (*TEXTS, IDS[0]) if field in names]
    if not there:
        problem = f'{file} has no field "{(given or TEXTS)[0]}", only {", ".join(map(repr, list(names)[:8]))}'
        raise UserError(problem, key="data.fields", hint="name the fields with the text")
    return list(given or there[:1])


def parts(name: str, reading: Reading) -> Iterator[Part]:
    path = Path(name)
    part = partial(Part, reader="records", file=name)
    size = path.stat().st_size
    if size * unpacking.USUAL_COMPRESSION <= reading.shard_bytes:
        yield part(bytes=size)
    elif path.suffix.lower() == ".parquet" and (groups := _row_groups(path, reading)) is not None:
        for group, (rows, nbytes) in enumerate(groups):
            count = max(1, min(rows, round(nbytes / reading.part_bytes)))
            for start, stop in pairwise(rows * number // count for number in range(count + 1)):
                yield part(place={"group": group, "rows": [start, stop]}, bytes=math.ceil(nbytes / count))
    else:
        fields = _fields_of_lines(path, reading)
        for start, stop in pairwise(_line_starts(_lines(path, fields, reading), reading.part_bytes)):
            yield part(place={"fields": fields, "range": [start, stop]}, bytes=stop - start)


def read(part: Part, reading: Reading) -> list[Content]:
    path = Path(part.file)
    if "group" in part.place:
        start, stop = part.place["rows"]
        table = _table(path, path.stat().st_mtime_ns, part.place["group"], reading.fields)
        records = map(record_decoder(table.schema), table[start:stop].to_pylist())
        return [document_of(record, reading.fields or table.column_names, path.name) for record in records]
    if "range" in part.place:
        fields = part.place["fields"]
        records = _records_in_lines(_lines(path, fields, reading), *part.place["range"])
        return [document_of(record, fields or [*record], path.name) for record in records]
    return list(_contents(path, reading))


def _document(path: Path, reading: Reading) -> Document:
    if path.suffix.lower() in formats.BINARY:
        return Document(path=path, stop=0, digest="")
    if (document := documents.document_in(path, reading.encoding)) is None:
        raise UnusableFileError(NOT_TEXT)
    return document


def _contents(path: Path, reading: Reading) -> Iterator[Content]:
    """The documents of a whole file in any format."""
    reader = formats.reader(path)
    assert reader is not None, f"{path} was accepted"
    fields = None
    for record in reader(_document(path, reading), None):
        fields = fields or _fields(record, reading.fields, path.name)
        yield document_of(record, fields, path.name)


def _fields_of_lines(path: Path, reading: Reading) -> list[str] | None:
    """The fields to read if the file is JSON Lines in UTF-8, judged by its first line."""
    if formats.reader(path) is not json_values.read or reading.encoding is not None:
        return None
    with compressed.opened(path) as file:
        line = file.readline(json_values.MOST)
    with suppress(ValueError, RecursionError, UserError):
        record = json.loads(line.decode("utf-8-sig"), strict=False)
        if isinstance(record, Mapping):
            return _fields(record, reading.fields, path.name)
    return None


def _lines(path: Path, fields: Sequence[str] | None, reading: Reading) -> Path:
    """The records as uncompressed JSON Lines: the file's own if their `fields` are known, and otherwise a copy."""
    if fields is not None:
        return unpacking.decompressed(path)

    def lines() -> Iterator[bytes]:
        for content in _contents(path, reading):
            record = {TEXTS[0]: content.decode()} if isinstance(content, bytes) else {IDS[0]: content.tolist()}
            yield json.dumps(record, ensure_ascii=False).encode() + b"\n"

    return unpacking.cached_copy(path, (reading.fields, reading.encoding), lines)


def _line_starts(path: Path, distance: int) -> Iterator[int]:
    """The starts of lines that are about `distance` apart, and the file's size."""
    size = path.stat().st_size
    at = 0
    with path.open("rb") as file:
        while at < size:
            yield at
            file.seek(at + distance)
            file.readline()
            at = file.tell() if size - file.tell() > distance // 2 else size
    yield size


def _records_in_lines(path: Path, start: int, stop: int) -> Iterator[Mapping[str, Any]]:
    decode = json.JSONDecoder(strict=False).decode
    for number, line in enumerate(unpacking.read_range(path, start, stop).split(b"\n"), 1):
        if not line or line.isspace():
            continue
        try:
            record = decode(line.removeprefix(codecs.BOM_UTF8).decode(errors="replace"))
        except ValueError, RecursionError:
            record = None
        if not isinstance(record, dict):
            problem = f"{path.name}:{_lines_before(path, start) + number} is not a record in JSON"
            hint = "is the file complete? Each record is written as {…}, on a line of its own"
            raise UserError(problem, key="data.files", hint=hint)
        yield record


def _lines_before(path: Path, offset: int) -> int:
    size = json_values.CHUNK
    return sum(unpacking.read_range(path, at, min(at + size, offset)).count(b"\n") for at in range(0, offset, size))


def _row_groups(path: Path, reading: Reading) -> list[tuple[int, int]] | None:
    """The rows and the bytes of text of each row group; None if one is too large."""
    with columnar.explained(path.name):
        from pyarrow import parquet

        with parquet.ParquetFile(path) as file:
            sizes = columnar.row_group_sizes(file.metadata, _fields(file.schema_arrow.names, reading.fields, path.name))
    return sizes if all(nbytes <= LARGEST_GROUP_BYTES for _, nbytes in sizes) else None


@lru_cache(maxsize=1)
def _table(path: Path, version: int, group: int, given: tuple[str, ...] | None) -> Any:
    """The fields of a row group. The last one is kept, because the survey reads its parts one after the other."""
    with columnar.explained(path.name):
        from pyarrow import parquet

        with parquet.ParquetFile(path) as file:
            names = file.schema_arrow.names
            fields = [field for field in _fields(names, given, path.name) if field in names]
            return file.read_row_group(group, fields, use_threads=False)
