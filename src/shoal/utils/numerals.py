"""Reads numbers as people and spreadsheets write them: ``1,200.5``, ``1.200,5``, ``$12``, ``2e4``."""

from __future__ import annotations

import re
from decimal import Decimal

POINT = "."
COMMA = ","
CURRENCIES = "$€£¥₹"
GROUPING = "'’\N{NO-BREAK SPACE}\N{NARROW NO-BREAK SPACE}\N{THIN SPACE}"
"""These separate thousands with either decimal mark."""
LONGEST = 400
"""Characters of a number."""


def _pattern(mark: str, separator: str) -> re.Pattern[str]:
    grouped = rf"[1-9]\d{{0,2}}(?:[{separator}{GROUPING} ]\d{{3}})+"
    indian = rf"[1-9]\d?(?:[{separator}]\d\d)+[{separator}]\d{{3}}"
    return re.compile(
        rf"(?P<sign>[-+]?)(?P<whole>{grouped}|{indian}|\d+|(?=[.]\d))(?:[{mark}](?P<decimals>\d+))?"
        r"(?:[eE](?P<exponent>[-+]?\d{1,3}))?"
    )


_PATTERNS = {POINT: _pattern(POINT, COMMA), COMMA: _pattern(COMMA, POINT)}
_CURRENCY = re.compile(rf"\s?[{CURRENCIES}]\s?")


def value_with(mark: str, text: str) -> Decimal | None:
    """The value of `text`, if all of it is a number or an amount of money with this decimal `mark`."""
    if len(text) > LONGEST:
        return None
    match = _PATTERNS[mark].fullmatch(_CURRENCY.sub("", text.strip().replace("\N{MINUS SIGN}", "-"), count=1))
    if match is None:
        return None
    whole = re.sub(r"\D", "", match["whole"])
    return Decimal(f"{match['sign']}0{whole}.{match['decimals'] or ''}e{match['exponent'] or 0}")


def value_of(text: str) -> Decimal | None:
    """As `value_with`. A comma is the decimal mark only where it cannot separate thousands."""
    value = value_with(POINT, text)
    return value_with(COMMA, text) if value is None else value


def is_code(text: str) -> bool:
    """Whether `text` has a leading zero, as postcodes and bit strings do."""
    return re.match(r"\s*0\d", text) is not None
