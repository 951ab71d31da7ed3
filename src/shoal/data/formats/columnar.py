"""Parquet files and the Arrow files of the `datasets` library, streamed with `pyarrow`."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from shoal.data import compressed
from shoal.data.decoding import UndecodableError
from shoal.data.documents import Document
from shoal.data.formats import json_values
from shoal.data.formats.column_types import features_of, record_decoder
from shoal.data.formats.values import size_of
from shoal.errors import UserError
from shoal.utils.installation import install_command

ROWS = 256
BATCH_BYTES = 1 << 26
"""A batch has at most so many records, and at most so many bytes unless it is a single record."""
_BUFFER_BYTES = 1 << 20
Entries = Iterator[dict[str, Any] | UndecodableError]


def read_parquet(document: Document) -> Entries:
    return entries_of(_parquet_batches(document), document.path.name)


def read_arrow(document: Document) -> Entries:
    return entries_of(_arrow_batches(document), document.path.name)


def entries_of(batches: Iterable[tuple[Any, Any]], name: str, number: int = 1) -> Entries:
    """The records in batches of the file `name`, each given with its schema. The first has this `number` there."""
    decode = None
    with explained(name):
        for schema, batch in batches:
            decode = decode or record_decoder(schema)
            may_be_long = batch.get_total_buffer_size() > json_values.MOST
            for row in _rows(batch):
                if row is None:
                    yield UndecodableError(name, number, "not UTF-8", "write the table again, with its texts in UTF-8")
                else:
                    record = decode(row)
                    if may_be_long and size_of(record) > json_values.MOST:
                        raise json_values.too_long(name, number)
                    yield record
                number += 1


def _rows(batch: Any) -> list[dict[str, Any] | None]:
    """None stands for a row that has a text with invalid bytes."""
    try:
        return batch.to_pylist()
    except UnicodeDecodeError:
        return [None] if len(batch) == 1 else [row for at in range(len(batch)) for row in _rows(batch.slice(at, 1))]


@contextmanager
def parquet_file(path: Path) -> Iterator[Any]:
    """A ``ParquetFile`` that is streamed, and whose errors are `explained`."""
    with explained(path.name):
        from pyarrow import parquet

        with parquet.ParquetFile(path, buffer_size=_BUFFER_BYTES, pre_buffer=False) as file:
            yield file


def _parquet_batches(document: Document) -> Iterator[tuple[Any, Any]]:
    """The file's schema with each batch."""
    size = document.path.stat().st_size
    unpacked_bytes = 0
    with parquet_file(document.path) as file:
        schema = file.schema_arrow
        for batch in batches_of(file, range(file.num_row_groups), None):
            unpacked_bytes += batch.nbytes
            compressed.check_growth(document.path.name, size, unpacked_bytes)
            yield schema, batch


def batches_of(file: Any, groups: Iterable[int], fields: Collection[str] | None) -> Iterator[Any]:
    """The `fields` of some row groups of a ``ParquetFile``, in batches of a bounded size."""
    wanted = None if fields is None else [name for name in file.schema_arrow.names if name in fields]
    for group in groups:
        rows = _rows_within_limit(_largest_row(file.metadata.row_group(group)))
        yield from file.iter_batches(rows, row_groups=[group], columns=wanted, use_threads=False)


def columns_of(footer: Any, fields: Collection[str]) -> list[int]:
    """The numbers of the columns in which a Parquet file stores the `fields`. A nested field has several."""
    paths = [f"{footer.schema.column(number).path}." for number in range(footer.num_columns)]
    return [number for number, path in enumerate(paths) if any(path.startswith(f"{name}.") for name in fields)]


def row_group_sizes(footer: Any, fields: Collection[str]) -> list[tuple[int, int]]:
    """The number of rows in each row group of a Parquet file, and the bytes of their `fields` before compression."""
    columns = columns_of(footer, fields)
    groups = map(footer.row_group, range(footer.num_row_groups))
    return [(group.num_rows, sum(group.column(each).total_uncompressed_size for each in columns)) for group in groups]


def _largest_row(group: Any) -> int:
    """A bound on the bytes of a row in a row group, if its lists have the usual length.

    A text that repeats is stored once, so each text in a column may be as long as all that is stored for it.
    """
    nbytes = 0
    for column in map(group.column, range(group.num_columns)):
        value_bytes = column.total_uncompressed_size if column.physical_type.endswith("BYTE_ARRAY") else 8
        nbytes += value_bytes * math.ceil(column.num_values / max(1, group.num_rows))
    return nbytes


def _rows_within_limit(row_bytes: int) -> int:
    return max(1, min(ROWS, BATCH_BYTES // max(1, row_bytes)))


def _arrow_batches(document: Document) -> Iterator[tuple[Any, Any]]:
    """As `_parquet_batches`. The file is mapped, so only the values that become Python's take memory."""
    import pyarrow

    with pyarrow.memory_map(str(document.path)) as file:
        for batch in _batches(pyarrow, file):
            rows = _rows_within_limit(batch.nbytes)
            for start in range(0, batch.num_rows, rows):
                yield batch.schema, batch.slice(start, rows)


def class_names(path: Path, field: str) -> list[str] | None:
    """The names that the `datasets` library has stored for the numbers in a ``ClassLabel`` column, if it has."""
    with suppress(ImportError, OSError, ValueError, LookupError, TypeError):
        import pyarrow
        from pyarrow import parquet

        if path.suffix.lower() == ".parquet":
            schema = parquet.read_schema(path)
        else:
            with pyarrow.memory_map(str(path)) as file:
                schema = next(_batches(pyarrow, file)).schema
        return [str(name) for name in features_of(schema)[field]["names"]]
    return None


def _batches(pyarrow: Any, file: Any) -> Iterator[Any]:
    """The batches of an Arrow stream (as `datasets` writes) or an Arrow file (which has a magic prefix)."""
    if file.read(6) == b"ARROW1":
        reader = pyarrow.ipc.open_file(file)
        yield from (reader.get_batch(k) for k in range(reader.num_record_batches))
    else:
        file.seek(0)
        yield from pyarrow.ipc.open_stream(file)


@contextmanager
def explained(name: str) -> Iterator[None]:
    """Turn pyarrow's errors about the file `name`, and its absence, into a `UserError`."""
    try:
        yield
    except ImportError as error:
        hint = f"{install_command('parquet')}, or save it as JSON Lines"
        raise UserError(f"{name} needs the pyarrow library", key="data.files", hint=hint) from error
    except (ValueError, OSError, OverflowError, NotImplementedError) as error:  # Arrow's errors derive from these
        problem = f"{name} cannot be read ({' '.join(str(error).split())[:200]})"
        raise UserError(problem, key="data.files", hint="is the file complete?") from error
