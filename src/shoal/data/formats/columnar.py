"""Parquet files and the Arrow files of the `datasets` library, streamed with `pyarrow`."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from shoal.data.documents import Document
from shoal.errors import UserError
from shoal.utils.installation import install_command

ROWS = 256
"""Records in memory at a time."""


def read_parquet(document: Document, fields: Collection[str] | None = None) -> Iterator[dict[str, Any]]:
    with _explained(document):
        from pyarrow import parquet

        with parquet.ParquetFile(document.path) as file:
            there = file.schema_arrow.names
            wanted = None if fields is None else [name for name in there if name in fields]
            for batch in file.iter_batches(ROWS, columns=wanted):
                yield from batch.to_pylist()


def read_arrow(document: Document, fields: Collection[str] | None = None) -> Iterator[dict[str, Any]]:
    with _explained(document):
        import pyarrow

        with pyarrow.memory_map(str(document.path)) as file:
            for batch in _batches(pyarrow, file):
                wanted = [name for name in batch.schema.names if fields is None or name in fields]
                for start in range(0, batch.num_rows, ROWS):
                    yield from batch.select(wanted).slice(start, ROWS).to_pylist()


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
        return [str(name) for name in json.loads(schema.metadata[b"huggingface"])["info"]["features"][field]["names"]]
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
def _explained(document: Document) -> Iterator[None]:
    name = document.path.name
    try:
        yield
    except ImportError as error:
        hint = f"{install_command('parquet')}, or save it as JSON Lines"
        raise UserError(f"{name} needs the pyarrow library", key="data.files", hint=hint) from error
    except (ValueError, OSError) as error:  # ArrowInvalid is a ValueError
        problem = f"{name} cannot be read ({' '.join(str(error).split())[:200]})"
        raise UserError(problem, key="data.files", hint="is the file complete?") from error
