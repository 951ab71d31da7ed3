"""Compares a model's answer with a reference, for evaluations and for the built-in rewards."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from decimal import Decimal
from typing import Any

_NUMBER = re.compile(r"(?:(?<![\w)])-)?(?:[0-9]{1,3}(?:,[0-9]{3})+(?![0-9])|[0-9]+|(?<![\w.])(?=\.[0-9]))(?:\.[0-9]+)?")


def final_number(text: str) -> Decimal | None:
    """The last number in `text`, in which commas may separate thousands."""
    numbers = _NUMBER.findall(text.replace("\N{MINUS SIGN}", "-"))
    return Decimal(numbers[-1].replace(",", "")) if numbers else None


def is_json(text: str) -> bool:
    """Whether all of `text` is a JSON object or array."""

    def refuse(constant: str) -> None:
        raise ValueError(constant)

    try:
        return isinstance(json.loads(text, parse_constant=refuse), dict | list)
    except (ValueError, RecursionError):
        return False


def _normalised(text: str) -> str:
    return " ".join(text.casefold().split()).removesuffix(".")


def _is_same_json(answer: str, reference: str) -> bool:
    return is_json(answer) and (not is_json(reference) or json.loads(answer) == json.loads(reference))


CHECKS: Mapping[str, Callable[[str, str], bool]] = {
    "exact": lambda answer, reference: _normalised(answer) == _normalised(reference),
    "number": lambda answer, reference: final_number(answer) == final_number(reference),
    "pattern": lambda answer, reference: re.fullmatch(reference, answer, re.DOTALL) is not None,
    "json": _is_same_json,
}


def reference_for(check: str, record: Mapping[str, Any]) -> str | None:
    """The record's ``pattern`` or ``answer``; None if it lacks what the check needs."""
    reference = record["pattern" if check == "pattern" else "answer"]
    return reference if reference or check == "json" else None


def problem_with(check: str, reference: str) -> str:
    """Why no answer could pass; empty if one can."""
    if check == "number" and final_number(reference) is None:
        return "has no number in its answer"
    if check == "pattern":
        try:
            re.compile(reference)
        except (re.error, OverflowError, RecursionError) as error:
            return f"has an invalid pattern ({error})"
    return ""
