"""The numbers in a CSV file, which has them as text. Their decimal mark is inferred from the whole file."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Any

from shoal.data.accounting import Accounting, Place, is_empty
from shoal.data.formats import separated
from shoal.data.records.files import RecordFile
from shoal.errors import UserError
from shoal.utils.numerals import COMMA, POINT, is_code, value_with

_FORCED_TEXT = re.compile(r"""'(.+)|="(.+)\"""")
_ACCOUNTING_NEGATIVE = re.compile(r"\((.+)\)|(.+)-")
_MISSING = ("NA", "N/A", "n/a", "#N/A", "NULL", "null", "NaN", "nan", "-", "#DIV/0!", "#VALUE!", "#REF!", "#NUM!")


@dataclass(slots=True)
class _Column:
    """What the cells of a column have shown.

    Args:
        marks: the decimal marks of cells that can be read in only one way.
        ambiguous: the first cell, such as 1.234, whose value depends on the mark.
    """

    has_text: bool = False
    has_plain_numbers: bool = False
    marks: set[str] = field(default_factory=set)
    ambiguous: tuple[Place, str] | None = None

    @property
    def is_numeric(self) -> bool:
        return self.has_plain_numbers and not self.has_text

    def add(self, place: Place, cell: str) -> None:
        text = _plain(cell)
        values = {mark: value for mark in (POINT, COMMA) if (value := value_with(mark, text)) is not None}
        if not values or is_code(text):
            self.has_text = True
            return
        self.has_plain_numbers |= not _ACCOUNTING_NEGATIVE.fullmatch(cell)
        if len(values) == 1:
            self.marks.update(values)
        elif values[POINT] != values[COMMA] and self.ambiguous is None:
            self.ambiguous = place, cell


class NumberColumns:
    """Converts the cells of the file that it has scanned. Without one, it changes nothing."""

    def __init__(self) -> None:
        self._columns = defaultdict[str, _Column](_Column)
        self._marks = dict[str, str]()

    def scan(self, file: RecordFile, accounting: Accounting, *, texts: Collection[str], answer: str | None) -> None:
        """Find the numbers in all columns but the `texts`.

        Raises:
            UserError: a value in the column `answer` is ambiguous.
        """
        for place, record in file:
            for name, cell in record.items():
                if name not in texts and not is_empty(cell) and cell.strip() not in _MISSING:
                    self._columns[name].add(place, cell.strip())
        has_semicolons = separated.separator_of(file.document) == ";"
        file_marks = {mark for column in self._columns.values() if column.is_numeric for mark in column.marks}
        for name, column in self._columns.items():
            if not column.is_numeric and name != answer:
                continue
            marks = column.marks or file_marks
            if not column.is_numeric and not has_semicolons:
                marks = {POINT}  # among texts, 1,2 is more likely a list
            self._marks[name] = COMMA if marks == {COMMA} else POINT
            if len(marks) == 1 or column.ambiguous is None:
                continue
            place, cell = column.ambiguous
            if name == answer and (has_semicolons or marks):
                raise _ambiguous(place, cell)
            if has_semicolons or marks or COMMA in cell:
                accounting.note(place, f'in "{name[:60]}", {cell} is read as {self.text(name, cell)}')

    def text(self, name: str, cell: Any) -> Any:
        """A `cell` of the column `name`. A number gets a decimal point, and loses its other marks.

        Among numbers, a mark for a missing value becomes empty.
        """
        if name not in self._marks or is_empty(cell):
            return cell
        mark = self._marks[name]
        if not self._columns[name].is_numeric:
            value = value_with(COMMA, cell) if mark == COMMA and not is_code(cell) else None
            return cell if value is None else f"{value:f}"
        values = (value_with(each, _plain(cell.strip())) for each in (mark, COMMA))
        return next((f"{value:f}" for value in values if value is not None), "")

    def value(self, name: str, cell: Any) -> Any:
        """As `text`, but a column with only numbers gives a number, or None for a missing one."""
        if name not in self._marks or not self._columns[name].is_numeric:
            return cell
        text = self.text(name, cell)
        if is_empty(text):
            return None
        return float(text) if POINT in text else int(text)


def _plain(cell: str) -> str:
    """Without a spreadsheet's marks for text, and with an ordinary minus sign."""
    if match := _FORCED_TEXT.fullmatch(cell):
        return match[1] or match[2]
    if match := _ACCOUNTING_NEGATIVE.fullmatch(cell):
        return f"-{match[1] or match[2]}"
    return cell


def _ambiguous(place: Place, cell: str) -> UserError:
    readings = " or ".join(f"{value_with(mark, _plain(cell)):f}" for mark in (POINT, COMMA))
    problem = f"{place}: the answer {cell} may mean {readings}"
    hint = "save it without thousands separators, or with a fourth decimal; if it is text, use JSON Lines"
    return UserError(problem, key="data.files", hint=hint)
