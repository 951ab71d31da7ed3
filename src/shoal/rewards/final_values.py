"""Finds the value with which a text ends: a number, or else a formula."""

from __future__ import annotations

import re
import unicodedata
from dataclasses import dataclass
from fractions import Fraction

from shoal.utils import numerals

_UNIT = r"(?:[ckm]m|[km]g|m[ls]|ft|in|yd|mi|lb|oz|hr)(?:/[hs])?"
"""Units that are unlikely to be a product of variables. Longer ones count as words."""
_POWER = r"(?: ?\^(?:[23]|\{[23]\}))?"
_MARKED_UNIT = rf"\\(?:text\w*|mathrm|mbox)\{{[ ~]?(?![eixyz]\}})[a-zA-Z]{{1,2}}(?:/[hs])? ?\}}{_POWER}"
_REWRITES = [
    (re.compile(pattern), replacement)
    for pattern, replacement in (
        ("\N{MINUS SIGN}|(?<![\\w)])\N{EN DASH}(?=\\d)", "-"),
        (rf"(?<=[\w}})])(?:[ ~]|\\[,; ]){{0,3}}{_MARKED_UNIT}(?= ?(?:$|[$.]|\\[])]))", ""),
        (r"\\(?:text\w*|math(?:rm|bf|it)|mbox)\{([^{}]*)\}", r" \1 "),
        (r"\\(?:left|right|displaystyle)\b|\\!|\^\{\\circ\}|\^\\circ|\\(?=[$%])|(?<!\w)\*\*|\*\*(?!\w)", ""),
        (r"\{,\}", ","),
        (r"\\,", "\N{THIN SPACE}"),
        (r"\\q?quad|(?<!\\)\\[; ]", " "),
        (rf"(?<![\w)])-[{numerals.CURRENCIES}]", "-"),
        (r"(?<=\d)(\s{1,3}(?:[ckm]?m|m/s|in|ft|[a-z]{4,12})) ?\^(?:[23]|\{[23]\})", r"\1"),  # square units
        (r"(?<=\d) ?(?:\\times|\\cdot|[×*]| x ) ?10\^(?:\{([-+]?\d+)\}|([-+]?\d+))", r"e\1\2"),
    )
]
"""They remove what only decorates a value."""
_VULGAR_FRACTION = re.compile("[¼-¾⅐-⅞]")
_LATEX_FRACTION = re.compile(r"\\[dt]?frac ?(?:\{(-?\d+)\}|(\d))(?:\{(\d+)\}|(\d))")
_WORD = r"(?<![\\{a-z])(?!sqrt|(?:sin|cos|tan|log)\b)[a-z]{3,}|\b(?:i[stn]|[st]o|o[rf]|[bw]e|a[st])\b|[^\W\d_a-zα-ω]"
_BOUNDARY = re.compile(rf"(?:{_WORD})\.?|[\n$=≈:#]|\\approx|(?<!\\)\\[][()]|[.!?](?!\S)", re.IGNORECASE)
_VALUE = re.compile(r"\d|π|\\(?:pi|infty|[dt]?frac|sqrt)")
_FORMULA = re.compile(
    r"\\[a-zA-Z]|[\^√π]|sqrt"
    r"|(?!(?<=\d)[eE]\+\d)[\w)] ?[+*×÷] ?[\w(]|[\w)] - [\w(]|[a-z)][-/]\d"  # an operation
    r"|[(\[][^,()\[\]]+,(?!\d{3})[^()\[\]]+[)\]]"  # a point or an interval
)
_BOXED_FORMULA = re.compile(r"\d(?:, ?-|, \d|-\w)")
"""A list or a difference. In a sentence, these would more likely be something else."""
_MULTIPLE = re.compile(
    rf"\d(?:(?![ghklms]\b|(?:st|nd|rd|th|[ap]m)\b)|\}}(?!\sm\b)\s?)(?!{_UNIT}\b|e[-+]?\d)[a-z]{{1,2}}\b"
)
"""A number or a fraction before variables, as in 2ab."""
_TRAILING_UNIT = re.compile(rf"(?:\s{{1,3}}|(?<=[\d}}]))(?:{_UNIT}|(?<=\s)(?P<metres>m(?:/s)?)){_POWER}$")
_VARIABLE = re.compile(r"(?<![\\a-zA-Z])(?!sqrt|pi\b)[a-zA-Z]")
_NUMBER = re.compile(
    r"(?P<sign>(?<![\w)])-)?(?:"
    r"(?<![/\d])(?:(?P<whole>\d{1,9}) {1,2})?(?P<numerator>\d{1,99}) ?/ ?(?P<denominator>[1-9]\d{0,99})(?![/.,]?\d)"
    rf"|(?P<decimal>(?:(?<![\w.])\.)?\d+(?:[.,{numerals.GROUPING}]\d+)*(?:[eE][-+]?\d{{1,3}}(?!\d))?)"
    r")(?P<percent>\s?%)?"
)


@dataclass(frozen=True, slots=True)
class Number:
    """The `value` of "50 %" is 50."""

    value: Fraction
    is_fraction: bool = False
    is_percentage: bool = False


def final_value(text: str, *, expects_formula: bool = False) -> Number | str | None:
    """What the last ``\\boxed{}`` holds, or else the last number or formula. A formula is returned as LaTeX.

    Args:
        expects_formula: 2ab is one also at the end of a sentence.
    """
    box = _boxed(text)
    text = _VULGAR_FRACTION.sub(_as_latex_fraction, box or text)
    for pattern, replacement in _REWRITES:
        text = pattern.sub(replacement, text)
    passage = next(filter(_VALUE.search, reversed(_BOUNDARY.split(text))), "").strip(" ,;")
    if box and (not passage or _BOXED_FORMULA.search(passage)):
        return _without_unit(passage) or text.strip() or None
    plain = _with_plain_fractions(passage)
    may_be_multiple = box or expects_formula or passage == text.strip().strip("$")
    if _FORMULA.search(plain) or (may_be_multiple and _MULTIPLE.search(passage)):
        return _without_unit(passage)
    return _last_number(plain)


def _without_unit(formula: str) -> str:
    """A last m is a variable if the formula has others."""
    match = _TRAILING_UNIT.search(formula)
    if match is None or (match["metres"] and _VARIABLE.search(formula, 0, match.start())):
        return formula
    return formula[: match.start()]


def _boxed(text: str) -> str:
    """Empty if `text` has no complete box."""
    _, has_box, rest = text.rpartition("\\boxed{")
    if not has_box:
        return ""
    depth = 1
    for brace in re.finditer("[{}]", rest):
        depth += 1 if brace[0] == "{" else -1
        if not depth:
            return rest[: brace.start()]
    return ""


def _as_latex_fraction(match: re.Match[str]) -> str:
    numerator, denominator = unicodedata.normalize("NFKC", match[0]).split("\N{FRACTION SLASH}")
    return f"\\frac{{{numerator}}}{{{denominator}}}"


def _with_plain_fractions(text: str) -> str:
    return _LATEX_FRACTION.sub(r"\1\2/\3\4", re.sub(r"(?<=\d)(?=\\[dt]?frac)", " ", text))


def _last_number(text: str) -> Number | None:
    if (whole := numerals.value_of(text)) is not None:  # only then may spaces separate thousands
        return Number(Fraction(whole))
    matches = [*_NUMBER.finditer(text)]
    if not matches:
        return None
    match = matches[-1]
    sign = -1 if match["sign"] else 1
    is_percentage = bool(match["percent"])
    if match["denominator"]:
        fraction = int(match["whole"] or 0) + Fraction(int(match["numerator"]), int(match["denominator"]))
        return Number(sign * fraction, is_fraction=True, is_percentage=is_percentage)
    digits = match["decimal"]
    candidates = (match[0].rstrip("%"), digits.rpartition(",")[2], re.split(r"\D", digits)[-1])  # as in 1,2,3
    value = next((value for value in map(numerals.value_of, candidates) if value is not None), None)
    return None if value is None else Number(Fraction(value), is_percentage=is_percentage)
