"""Formatting of numbers, tables and JSON."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

_CONTROL = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff]")
"""What could move a terminal's cursor, change its state or reorder its text, and the bytes of a name that is not UTF-8.
Tabs and line ends cannot."""
MOST_NAMES = 4
"""In one list within a line."""

DAY_S = 86_400.0
YEAR_S = 365.25 * DAY_S


def count(number: float) -> str:
    """``12_345`` → ``"12.3k"``; below a thousand the number itself."""
    for size, letter in ((1e12, "T"), (1e9, "G"), (1e6, "M"), (1e3, "k")):
        if abs(number) >= size * 0.9995:
            return f"{number / size:.3g}{letter}"
    return f"{number:.3g}"


def plural(number: int, noun: str) -> str:
    """``"1 worker"``, ``"1,200 workers"``."""
    return f"{number:,} {noun}{'s' * (number != 1)}"


def names(items: Iterable[str], most: int = MOST_NAMES) -> str:
    """``"a, b"``; of more than `most`, ``"a, b, c and 61 others"``."""
    listed = list(items)
    if len(listed) <= most:
        return ", ".join(listed)
    return f"{', '.join(listed[: most - 1])} and {len(listed) - most + 1:,} others"


def size(nbytes: float) -> str:
    """``1_234_567`` → ``"1.23 MB"``: three significant digits, so that a growing figure keeps its width."""
    short = count(nbytes)
    return f"{short[:-1]} {short[-1]}B" if short[-1].isalpha() else f"{short} B"


def clock(seconds: float) -> str:
    """A measured or predicted time: ``"21.3 ms"``, ``"0.684 s"``, ``"12.3 s"``, ``"4:03"``, ``"2:03:04"``."""
    if seconds < 5e-8:
        return "0 s"
    if seconds < 0.0009995:
        return f"{seconds * 1e6:.3g} us"
    if seconds < 0.09995:
        return f"{seconds * 1e3:.3g} ms"
    return f"{seconds:.3g} s" if seconds < 59.95 else stopwatch(seconds)


def short_decimals(text: str) -> str:
    """``"top-k/0.8615384615384616/int8"`` → ``"top-k/0.862/int8"``. Only numbers with seven decimals or more change."""
    return re.sub(r"(?<![\w.])\d\.\d{7,}", lambda number: f"{float(number[0]):.3g}", text)


def clock_or_days(seconds: float) -> str:
    """As `clock`, but from two days on: ``"3.4 days"``, ``"16 days"``, ``"4.5 years"``."""
    if seconds < 2 * DAY_S:
        return clock(seconds)
    number, unit = (seconds / DAY_S, "days") if seconds < 2 * YEAR_S else (seconds / YEAR_S, "years")
    return f"{number:.2g} {unit}" if number < 10 else f"{number:,.0f} {unit}"


def roughly(seconds: float) -> str:
    """An expected time: ``"40 s"``, ``"3.5 min"``, ``"40 h"``, ``"3.4 days"``."""
    if seconds >= 2 * DAY_S:
        return clock_or_days(seconds)
    for unit, length_s in (("h", 3600), ("min", 60), ("s", 1)):
        if seconds >= 1.5 * length_s:
            number = seconds / length_s
            return f"{number:.2g} {unit}" if number < 10 else f"{number:,.0f} {unit}"
    return "1 s"


def stopwatch(seconds: float) -> str:
    """The time that somebody has waited or will wait, in whole seconds: ``"12 s"``, ``"4:03"``, ``"2:03:04"``."""
    if seconds < 59.5:
        return f"{max(0, round(seconds))} s"
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}"


def nats(loss: float | None) -> str:
    """A loss with four decimals, or a dash where there is none."""
    return "–" if loss is None else f"{loss:.4f}"


def baselines(table: Mapping[str, float]) -> str:
    """``{"unigram": 3.24, "bigram": 2.42}`` → ``"unigram 3.2400, bigram 2.4200"``, the weakest first."""
    return ", ".join(f"{name} {value:.4f}" for name, value in sorted(table.items(), key=lambda item: -item[1]))


def harmless(text: str) -> str:
    """`text` with control characters written as escapes, such as ``\\x1b``."""
    return _CONTROL.sub(lambda match: match[0].encode("unicode_escape").decode(), text)


def printable(line: str) -> str:
    """`line` with only visible characters and spaces, for text that is sent or stored as one line."""
    return "".join(c if c.isprintable() else "\N{REPLACEMENT CHARACTER}" for c in line.expandtabs(4))


def aligned(rows: Sequence[Sequence[str]]) -> list[str]:
    """One line per row, with the columns aligned."""
    rows = [[harmless(cell).replace("\n", "\\n") for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows]


class Bar(str):
    """A table cell that an HTML page draws with a bar, filled to `share`."""

    share: float

    def __new__(cls, text: str, share: float) -> Bar:
        cell = super().__new__(cls, text)
        cell.share = share
        return cell


@dataclass(frozen=True, slots=True)
class Table:
    """A table for terminals (`lines`) and for pages (`shoal.analysis.report.page.element.table`)."""

    head: Sequence[str]
    rows: Sequence[Sequence[str]]

    def lines(self) -> list[str]:
        return aligned([self.head, *self.rows])

    def first(self, most: int) -> Table:
        """At most `most` rows, and one that counts the rest."""
        if len(self.rows) <= most:
            return self
        rest = [f"and {len(self.rows) - most:,} more", *[""] * (len(self.head) - 1)]
        return Table(self.head, [*self.rows[:most], rest])

    def without(self, *columns: str) -> Table:
        kept = [k for k, name in enumerate(self.head) if name not in columns]
        head, *rows = ([row[k] for k in kept] for row in (self.head, *self.rows))
        return Table(head, rows)


def to_json(value: Any, *, indent: int | None = None) -> str:
    """`value` as JSON, with null for NaN and infinities."""
    separators = (",", ":") if indent is None else None
    try:
        return json.dumps(value, allow_nan=False, default=str, indent=indent, separators=separators)
    except ValueError:  # rare, so the value is searched only now
        return json.dumps(json_ready(value), default=str, indent=indent, separators=separators)


def json_ready(value: Any) -> Any:
    """`value` with None for NaN and infinities, which JSON cannot represent."""
    if isinstance(value, float) and not math.isfinite(value):
        return None
    if isinstance(value, Mapping):
        return {key: json_ready(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [json_ready(item) for item in value]
    return value
