"""CSV as spreadsheets save it: separated by commas, semicolons, tabs or bars, possibly with a title above the header.

The separator is the one that gives most of the first rows the same width.
"""

from __future__ import annotations

import csv
import io
from collections import Counter
from collections.abc import Collection, Iterator
from itertools import islice

from shoal.data.documents import Document, opened
from shoal.data.formats import json_values
from shoal.errors import UserError

SEPARATORS = ",;\t|"
_HEAD, _ROWS = 1 << 18, 50
"""Characters and rows inspected to detect the separator."""
_NONE = "\x1f"
"""The separator of single-column files."""


def read(document: Document, fields: Collection[str] | None = None) -> Iterator[dict[str, str]]:
    csv.field_size_limit(json_values.MOST)
    name = document.path.name
    with opened(document, newline="") as file:
        separator = _separator(file.read(_HEAD))
    with opened(document, newline="") as file:
        rows = csv.reader(file, delimiter=separator, skipinitialspace=True)
        names: list[str] | None = None
        try:
            for row in rows:
                if not any(row) or (names is None and _is_above(row, separator)):
                    continue
                if names is None:
                    names = [cell.strip() for cell in row]
                    continue
                if any(row[len(names) :]):
                    problem = f"{name}:{rows.line_num} has {len(row)} cells, and the first row {len(names)}"
                    hint = f'put cells that hold a {separator!r} into double quotes, as in "one, two"'
                    raise UserError(problem, key="data.files", hint=hint)
                yield dict(zip(names, row, strict=False))
        except csv.Error as error:
            if "field limit" in str(error):
                raise json_values.too_long(name, rows.line_num) from None
            raise UserError(f"{name}:{rows.line_num} is not valid CSV ({error})", key="data.files") from None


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
