"""The reader of records with a text field. Each record is one document.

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
from shoal.data.accounting import is_empty
from shoal.data.documents import Document
from shoal.data.formats import columnar, json_values
from shoal.data.records.names import TEXTS
from shoal.data.shards import unpacking
from shoal.data.shards.parts import Part, Reading
from shoal.data.shards.readers import NOT_TEXT, UnusableFileError
from shoal.errors import UserError

REMOTE = False
LARGEST_GROUP_BYTES = 1 << 25
"""A larger row group would take too much memory and time for each of its parts."""
_USUAL_COMPRESSION = 4
_AS_RECORDS = 'name the field with the text, or write source = "records" for prompts and conversations'


def accepts(name: str, reading: Reading) -> bool:
    return reading.records and formats.reader(Path(name)) is not None and not formats.is_metadata(Path(name))


def text_field(names: Collection[str], fields: Sequence[str] | None, file: str) -> str:
    """The field that holds the text, among the `names` of a record's fields.

    Raises:
        UserError: there is none, or `fields` names several.
    """
    if fields is not None and len(fields) != 1:
        raise UserError("shards are read from one field", key="data.fields", value=list(fields), hint=_AS_RECORDS)
    for field in fields or TEXTS:
        if field in names:
            return field
    problem = f'{file} has no field "{(fields or TEXTS)[0]}", only {", ".join(map(repr, list(names)[:8]))}'
    raise UserError(problem, key="data.fields", hint=_AS_RECORDS)


def parts(name: str, reading: Reading) -> Iterator[Part]:
    path = Path(name)
    part = partial(Part, reader="records", file=name)
    size = path.stat().st_size
    if size * _USUAL_COMPRESSION <= reading.part_bytes:
        yield part(bytes=size)
    elif path.suffix.lower() == ".parquet" and (groups := _row_groups(path, reading)) is not None:
        for group, (rows, nbytes) in enumerate(groups):
            count = max(1, min(rows, round(nbytes / reading.part_bytes)))
            for start, stop in pairwise(rows * number // count for number in range(count + 1)):
                yield part(place={"group": group, "rows": [start, stop]}, bytes=math.ceil(nbytes / count))
    else:
        field = _field_of_lines(path, reading)
        for start, stop in pairwise(_line_starts(_lines(path, field, reading), reading.part_bytes)):
            yield part(place={"field": field, "range": [start, stop]}, bytes=stop - start)


def read(part: Part, reading: Reading) -> list[bytes]:
    path = Path(part.file)
    if "group" in part.place:
        start, stop = part.place["rows"]
        column = _column(path, path.stat().st_mtime_ns, part.place["group"], reading)
        texts = [_text(value, path) for value in column[start:stop].to_pylist()]
    elif "range" in part.place:
        field = part.place["field"]
        texts = _texts_in_lines(_lines(path, field, reading), *part.place["range"], field or TEXTS[0])
    else:
        texts = _texts(path, reading)
    return [text.encode(errors="replace") for text in texts]


def _text(value: Any, path: Path) -> str:
    """The text in a field; empty for a missing value."""
    if is_empty(value):
        return ""
    if not isinstance(value, str):
        problem = f"{path.name} has a {type(value).__name__} where a text is expected"
        raise UserError(problem, key="data.fields", hint=_AS_RECORDS)
    return value


def _document(path: Path, reading: Reading) -> Document:
    if path.suffix.lower() in formats.BINARY:
        return Document(path=path, stop=0, digest="")
    if (document := documents.document_in(path, reading.encoding)) is None:
        raise UnusableFileError(NOT_TEXT)
    return document


def _texts(path: Path, reading: Reading) -> Iterator[str]:
    """The texts of a whole file in any format."""
    reader = formats.reader(path)
    assert reader is not None, f"{path} was accepted"
    field = None
    for record in reader(_document(path, reading), None):
        field = field or text_field(record, reading.fields, path.name)
        yield _text(record.get(field), path)


def _field_of_lines(path: Path, reading: Reading) -> str | None:
    """The text field if the file is JSON Lines in UTF-8, judged by its first line."""
    if formats.reader(path) is not json_values.read or reading.encoding is not None:
        return None
    with compressed.opened(path) as file:
        line = file.readline(LARGEST_GROUP_BYTES)
    with suppress(ValueError, RecursionError):
        record = json.loads(line.decode("utf-8-sig"), strict=False)
        if isinstance(record, Mapping):
            return next((name for name in reading.fields or TEXTS if name in record), None)
    return None


def _lines(path: Path, field: str | None, reading: Reading) -> Path:
    """The records as uncompressed JSON Lines: the file's own if their `field` is known, and otherwise a copy."""
    if field is not None:
        return unpacking.decompressed(path)

    def lines() -> Iterator[bytes]:
        for text in _texts(path, reading):
            yield json.dumps({TEXTS[0]: text}, ensure_ascii=False).encode(errors="replace") + b"\n"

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


def _texts_in_lines(path: Path, start: int, stop: int, field: str) -> Iterator[str]:
    decode = json.JSONDecoder(strict=False).decode
    for number, line in enumerate(unpacking.read_range(path, start, stop).split(b"\n"), 1):
        if not line or line.isspace():
            continue
        try:
            value = decode(line.removeprefix(codecs.BOM_UTF8).decode(errors="replace")).get(field)
        except (ValueError, RecursionError, AttributeError):
            problem = f"{path.name}:{_lines_before(path, start) + number} is not a record in JSON"
            hint = "is the file complete? Each record is written as {…}, on a line of its own"
            raise UserError(problem, key="data.files", hint=hint) from None
        yield _text(value, path)


def _lines_before(path: Path, offset: int) -> int:
    size = json_values.CHUNK
    return sum(unpacking.read_range(path, at, min(at + size, offset)).count(b"\n") for at in range(0, offset, size))


def _row_groups(path: Path, reading: Reading) -> list[tuple[int, int]] | None:
    """The rows and the bytes of text of each row group; None if one is too large."""
    with columnar.explained(path.name):
        from pyarrow import parquet

        with parquet.ParquetFile(path) as file:
            field = text_field(file.schema_arrow.names, reading.fields, path.name)
            groups = [file.metadata.row_group(number) for number in range(file.num_row_groups)]
    sizes = list[tuple[int, int]]()
    for group in groups:
        columns = map(group.column, range(group.num_columns))
        nbytes = sum(column.total_uncompressed_size for column in columns if column.path_in_schema == field)
        sizes.append((group.num_rows, nbytes))
    return sizes if all(nbytes <= LARGEST_GROUP_BYTES for _, nbytes in sizes) else None


@lru_cache(maxsize=1)
def _column(path: Path, version: int, group: int, reading: Reading) -> Any:
    """The texts of a row group. The last one is kept, because the survey reads its parts one after the other."""
    with columnar.explained(path.name):
        from pyarrow import parquet

        with parquet.ParquetFile(path) as file:
            field = text_field(file.schema_arrow.names, reading.fields, path.name)
            return file.read_row_group(group, [field], use_threads=False).column(0)
