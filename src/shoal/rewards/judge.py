"""Decides whether an answer is right, for the built-in rewards and for the scores of ``shoal evaluate``."""

from __future__ import annotations

import ast
import json
import re
import unicodedata
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from fractions import Fraction
from typing import Any

from shoal.rewards import formulas
from shoal.rewards.final_values import Number, final_value
from shoal.utils import numerals

END_OF_REASONING = "</think>"
_SIX_DIGITS = Fraction(5, 10**6)
"""The relative difference between a fraction and a decimal that counts as it."""
_FLOAT_NOISE = Fraction(1, 10**14)
_MONTH = "(?:jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)"
_SPREADSHEET_DAMAGE = re.compile(rf"\d\d?-{_MONTH}|{_MONTH}-\d\d|#DIV/0!", re.IGNORECASE)


def is_json(text: str) -> bool:
    """Whether all of `text` is a JSON object or array."""

    def refuse(constant: str) -> None:
        raise ValueError(constant)

    try:
        return isinstance(json.loads(text, parse_constant=refuse), dict | list)
    except ValueError, RecursionError:
        return False


def as_json(reference: str) -> str | None:
    """The object or array in `reference`, which may be in Python's notation or in a Markdown block."""
    text = reference.strip().strip("`").removeprefix("json").strip()
    if text.startswith(("{", "[")) and not is_json(text):
        with suppress(ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
            text = json.dumps(ast.literal_eval(text), ensure_ascii=False)
    return text if is_json(text) else None


def is_same_json(answer: str, reference: str) -> bool:
    """By value. Any object or array will do if `reference` is none."""
    expected = as_json(reference)
    return is_json(answer) and (expected is None or _json_value(answer) == _json_value(expected))


def _json_value(text: str) -> Any:
    """Numbers are wrapped, because in Python 1 equals true."""
    return json.loads(text, parse_int=lambda digits: (int(digits),), parse_float=lambda digits: (float(digits),))


def call_texts(calls: Iterable[Mapping[str, Any]]) -> list[str]:
    """Tool calls, each a ``name`` and ``arguments``, as texts that are equal for equal values in any order."""

    def number(digits: str) -> float:
        value = float(digits)
        return int(value) if value.is_integer() else value

    texts = []
    for call in calls:
        arguments = json.loads(json.dumps(call.get("arguments", {}), default=str), parse_float=number)
        texts.append(f"{call['name']}({json.dumps(arguments, ensure_ascii=False, sort_keys=True)})")
    return sorted(texts)


def tagged_calls(text: str) -> list[dict[str, Any]]:
    """The calls that `text` has as JSON in ``<tool_call>`` tags."""
    tables = (as_json(piece.partition("</tool_call>")[0]) for piece in text.split("<tool_call>")[1:])
    return [call for call in map(json.loads, filter(None, tables)) if isinstance(call, dict) and "name" in call]


def calls_for(check: str, record: Mapping[str, Any]) -> list[dict[str, Any]]:
    """The tool calls that `check` asks for instead of a text, if the record's answer has any."""
    if check == "pattern" or check not in CHECKS:
        return []
    return record.get("calls") or (tagged_calls(record["answer"]) if check == "json" else [])


def is_same_text(answer: str, reference: str) -> bool:
    """Apart from case, spacing and a final full stop. Two decimal numbers are compared by value."""
    texts = [_normalised(answer), _normalised(reference)]
    if texts[0] == texts[1]:
        return True
    actual, expected = map(numerals.value_of, texts)
    currencies = {*"".join(texts)} & {*numerals.CURRENCIES}
    if actual is None or expected is None or len(currencies) > 1 or any(map(numerals.is_code, texts)):
        return False
    return _is_same_number(Number(Fraction(actual)), Number(Fraction(expected)))


def _normalised(text: str) -> str:
    return " ".join(unicodedata.normalize("NFC", text).casefold().split()).removesuffix(".")


def _has_same_value(answer: str, reference: str) -> bool:
    """Where a number is expected, a calculation is wrong. Otherwise repeating the question would be right."""
    expected = final_value(reference)
    actual = final_value(answer, expects_formula=isinstance(expected, str))
    if actual is None or expected is None:
        return False
    if isinstance(expected, Number):
        return isinstance(actual, Number) and _is_same_number(actual, expected)
    return formulas.are_equal(actual if isinstance(actual, str) else str(actual.value), expected)


def _is_same_number(actual: Number, expected: Number) -> bool:
    if expected.value.denominator == 1 and not (expected.is_fraction or expected.is_percentage):
        if actual.is_fraction:  # a division that is left undone
            return False
        tolerance = Fraction(0)
    else:
        tolerance = _FLOAT_NOISE if actual.is_fraction == expected.is_fraction else _SIX_DIGITS
    rescaled = actual.value * Fraction(100) ** (expected.is_percentage - actual.is_percentage)
    return any(abs(value - expected.value) <= tolerance * abs(expected.value) for value in (actual.value, rescaled))


CHECKS: Mapping[str, Callable[[str, str], bool]] = {
    "exact": is_same_text,
    "number": _has_same_value,
    "pattern": lambda answer, reference: re.fullmatch(reference, answer, re.DOTALL) is not None,
    "json": is_same_json,
}
"""Each takes an answer and one reference. "number" and "pattern" belong into `shoal.rewards.process`."""


def references_for(check: str, record: Mapping[str, Any]) -> list[str]:
    """The record's pattern, or its right answers without reasoning; none if it lacks what the check needs."""
    if check == "pattern":
        return [record["pattern"]] if record["pattern"] else []
    answer = record["answer"].rpartition(END_OF_REASONING)[2].strip()
    accepted = record.get("accepted", [])
    if check == "json":
        return [answer]
    if check == "number" and accepted:
        return accepted
    return [*accepted, answer] if answer else []


def problem_with(check: str, reference: str) -> str:
    """Why `reference` cannot tell right answers from wrong ones; empty if it can."""
    if check == "number" and _SPREADSHEET_DAMAGE.fullmatch(reference):
        return "has a date or an error as its answer, which a spreadsheet may have made of a fraction"
    if check == "number" and final_value(reference) is None:
        return "has no number in its answer"
    if check == "json" and reference.startswith(("{", "[")) and as_json(reference) is None:
        return "has an answer that is not valid JSON"
    if check == "pattern":
        try:
            re.compile(reference)
        except (re.error, OverflowError, RecursionError) as error:
            return f"has an invalid pattern ({error})"
    return ""
