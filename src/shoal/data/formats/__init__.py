"""Readers of record files, selected by file extension. What a record's fields mean is decided in `shoal.data.records`.

A reader takes a document and streams its records, so files may be of any size.
It gives an `UndecodableError` in place of a record that is not text in the file's encoding. Other invalid input raises
a `UserError` that names the file and line.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from shoal.data import documents
from shoal.data.compressed import plain_name
from shoal.data.decoding import BYTES, DEFERRED, UndecodableError
from shoal.data.documents import Document
from shoal.data.formats import columnar, json_values, separated, workbook

Record = dict[str, Any]
Entry = Record | UndecodableError
Reader = Callable[[Document], Iterator[Entry]]

TEXTUAL: dict[str, Reader] = {
    ".jsonl": json_values.read,
    ".ndjson": json_values.read,
    ".json": json_values.read,
    ".csv": separated.read,
    ".tsv": separated.read,
}
"""Readers of text formats."""
BINARY: dict[str, Reader] = {
    ".parquet": columnar.read_parquet,
    ".arrow": columnar.read_arrow,
    **dict.fromkeys(workbook.SUFFIXES, workbook.read),
}


def reader(path: Path) -> Reader | None:
    """The reader for this file name, if there is one."""
    return TEXTUAL.get(plain_name(path).suffix.lower()) or BINARY.get(path.suffix.lower())


def entries_in(document: Document) -> Iterator[Entry]:
    """The records of a document whose name has a `reader`."""
    read = reader(document.path)
    assert read is not None, f"{document.path} is not a record file"
    return read(document)


def document_in(path: Path, encoding: str | None, *, hashed: bool = True) -> Document:
    """The document that a reader takes. A binary one is only read here if it is to be `hashed`.

    Raises:
        UndecodableError: the whole file is in another encoding.
    """
    if path.suffix.lower() not in BINARY:
        document = documents.document_in(path, None if encoding == BYTES else encoding, DEFERRED)
    else:
        document = documents.document_in(path, BYTES) if hashed else Document(path=path, stop=0, digest="")
    assert document is not None, f"{path} has the name of a text"
    return document


def is_metadata(path: Path) -> bool:
    """Whether `path` is a metadata or cache file of the `datasets` library, or the lock file of an open workbook."""
    names = ("dataset_info.json", "dataset_infos.json", "dataset_dict.json", "state.json")
    return path.name in names or path.name.startswith(("cache-", "~$"))
