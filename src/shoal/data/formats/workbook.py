"""Excel workbooks, streamed with `openpyxl`. Each visible sheet is a table with a header of its own."""

from __future__ import annotations

import warnings
import zipfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from itertools import chain, islice
from typing import Any

from shoal.data.decoding import UndecodableError, fault_in
from shoal.data.documents import Document
from shoal.data.formats.separated import distinct
from shoal.data.formats.values import json_value
from shoal.errors import UserError
from shoal.utils.installation import install_command
from shoal.utils.text import size

SUFFIXES = (".xlsx", ".xlsm")
MOST_BYTES = 10**9
"""Of the unpacked workbook, whose texts are all held in memory."""
_TITLE_ROWS = 20
"""Rows with a single cell that may stand above the header."""


def read(document: Document) -> Iterator[dict[str, Any] | UndecodableError]:
    name = document.path.name
    try:
        import openpyxl
    except ImportError as error:
        hint = f"{install_command('excel')}, or save it as CSV"
        raise UserError(f"{name} needs the openpyxl library", key="data.files", hint=hint) from error
    try:
        _check_size(document)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # about styles and extensions
            book = openpyxl.load_workbook(document.path, read_only=True, data_only=True)
        with closing(book):
            for sheet in book.worksheets:
                if sheet.sheet_state == "visible":
                    for record in _records(_rows(sheet)):
                        yield fault_in("".join(map(str, record.values())), name, 0, None) or record
    except UserError:
        raise
    except Exception as error:  # the readers of ZIP and XML raise their own
        problem = f"{name} cannot be read as a workbook ({' '.join(str(error).split())[:200]})"
        raise UserError(problem, key="data.files", hint="save it again without a password, or as CSV") from error


def _check_size(document: Document) -> None:
    with zipfile.ZipFile(document.path) as archive:
        nbytes = sum(member.file_size for member in archive.infolist() if member.filename.endswith(".xml"))
    if nbytes > MOST_BYTES:
        problem = f"{document.path.name} unpacks to {size(nbytes)}, and the limit is {size(MOST_BYTES)}"
        raise UserError(problem, key="data.files", hint="save it as CSV")


def _rows(sheet: Any) -> Iterator[list[Any]]:
    """The rows that are not empty."""
    sheet.reset_dimensions()  # many programs write wrong ones
    for cells in sheet.iter_rows():
        row = [_value(cell) for cell in cells]
        if _filled(row):
            yield row


def _value(cell: Any) -> Any:
    from openpyxl.utils.escape import unescape

    value = cell.value
    if cell.data_type == "e":  # such as #N/A
        return None
    if isinstance(value, str):
        units = unescape(value).encode("utf-16", "surrogatepass")  # an escaped emoji has two
        return units.decode("utf-16", "surrogatepass").replace("\r\n", "\n")
    return json_value(value)


def _filled(row: Sequence[Any]) -> int:
    return sum(value not in (None, "") for value in row)


def _records(rows: Iterable[list[Any]]) -> Iterator[dict[str, Any]]:
    rows = iter(rows)
    head = list(islice(rows, _TITLE_ROWS))
    if not head:
        return
    header = next((number for number, row in enumerate(head) if _filled(row) > 1), 0)
    names = distinct(["" if value is None else str(value).strip() for value in head[header]])
    for row in chain(head[header + 1 :], rows):
        unnamed = (f"column {number}" for number in range(len(names) + 1, len(row) + 1))
        yield dict(zip(chain(names, unnamed), row, strict=False))
