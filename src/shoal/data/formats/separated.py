"""CSV as spreadsheets save it: separated by commas, semicolons, tabs or bars, possibly with a title above the header.

The separator is the one that gives most of the first rows the same width.
"""

from __future__ import annotations

import csv
import io
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import chain, islice

from shoal.data.decoding import DEFERRED, UndecodableError, fault_in, opened
from shoal.data.documents import Document
from shoal.data.formats import json_values
from shoal.errors import UserError

SEPARATORS = ",;\t|"
_HEAD, _ROWS = 1 << 18, 50
"""Characters and rows inspected to detect the separator."""
_NONE = "\x1f"
"""The separator of single-column files."""


def read(document: Document) -> Iterator[dict[str, str] | UndecodableError]:
    csv.field_size_limit(json_values.MOST)
    name = document.path.name
    separator = separator_of(document)
    with opened(document.path, document.encoding, DEFERRED) as file:
        names: list[str] | None = None
        for line, row in _rows(file, separator, name):
            if error := fault_in(separator.join(row), name, line, document.encoding):
                if names is None:
                    raise error
                yield error
                continue
            if not any(row) or (names is None and _is_above(row, separator)):
                continue
            if names is None:
                names = distinct([cell.strip() for cell in row])
                continue
            if any(row[len(names) :]):
                problem = f"{name}:{line} has {len(row)} cells, and the first row {len(names)}"
                hint = f'put cells that hold a {separator!r} into double quotes, as in "one, two"'
                raise UserError(problem, key="data.files", hint=hint)
            yield dict(zip(names, row, strict=False))


def separator_of(document: Document) -> str:
    with opened(document.path, document.encoding, DEFERRED) as file:
        return _separator(file.read(_HEAD))


def distinct(names: Sequence[str]) -> list[str]:
    """Of columns with the same name the last keeps it. The others get their number, so that they are accounted for."""
    last = {name: number for number, name in enumerate(names, 1)}
    return [name if last[name] == n or not name else f"{name} (column {n})" for n, name in enumerate(names, 1)]


def _rows(file: Iterator[str], separator: str, name: str) -> Iterator[tuple[int, list[str]]]:
    """The first line and the cells of each row.

    A stray quote would make one cell of all lines up to the next quote. Tab-separated files are often written without
    quoting, so from such a row on their quotes are text. Other files are refused.
    """
    lines, line = list[str](), 1

    def recorded() -> Iterator[str]:
        for text in file:
            lines.append(text)
            yield text

    try:
        for row in csv.reader(recorded(), delimiter=separator, skipinitialspace=True):
            if len(lines) > 1 and not _is_well_quoted(lines, separator):
                break
            yield line, row
            line += len(lines)
            lines.clear()
    except csv.Error as error:
        if "field limit" in str(error):
            raise json_values.too_long(name, line) from None
        raise UserError(f"{name}:{line} is not valid CSV ({error})", key="data.files") from None
    if lines and separator != "\t":
        hint = 'enclose the cell in double quotes and double those inside it, as in "say ""no"""'
        raise UserError(f"{name}:{line} has a quote that is not closed", key="data.files", hint=hint)
    for number, text in enumerate(chain(lines, file), line):
        yield number, text.rstrip("\n").split(separator)


def _is_well_quoted(lines: Sequence[str], separator: str) -> bool:
    try:
        next(csv.reader(lines, delimiter=separator, skipinitialspace=True, strict=True))
    except csv.Error:
        return False
    return True


def _separator(head: str) -> str:
    """The separator that gives most rows the same width."""
    if head.lower().startswith("sep=") and head[4:5]:
        return head[4]
    best = (0.0, 0, _NONE)
    for place, separator in enumerate(SEPARATORS):
        rows = list(
            islice(csv.reader(io.StringIO(head, newline=""), delimiter=separator, skipinitialspace=True), _ROWS)
        )
        widths = Counter(len(row) for row in (rows[:-1] if len(rows) > 2 else rows) if any(row))
        for width, count in widths.most_common(1):
            if width > 1:
                best = max(best, (count / widths.total(), -place, separator))
    return best[2]


def _is_above(row: list[str], separator: str) -> bool:
    """Whether a row precedes the header: a title, or Excel's ``sep=`` line."""
    return separator != _NONE and bool(row[0]) and not any(row[1:])
