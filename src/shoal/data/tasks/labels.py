"""The names of a classifier's classes, and their order."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from shoal.data.accounting import Accounting, Place, escaped
from shoal.data.turns import parsed
from shoal.errors import UserError

MOST_CLASSES = 30_000
MOST_CHARACTERS = 200
MOST_SCORES = 20
"""Distinct fractions, such as half stars, that are still taken for classes."""
_FRACTION = re.compile(r"-?\d*\.\d+")
_INTEGER = re.compile(r"(-?\d{1,18})(\.0*)?")

_SEPARATOR = re.compile(r"[,;|]")
_UNLABELLED = ("-1", "-100", "?", "N/A", "NA", "nan", "NaN", "null", "NULL")


def name_of(label: Any) -> str:
    """A label's name, which is the same in a CSV file and in a typed one: 1, 1.0 and "1" are all "1".

    Raises:
        ValueError: it names no class. The text continues a sentence that begins with the record.
    """
    if not isinstance(label, str | int | float):
        raise ValueError(f"has a {type(label).__name__} as its label; each record needs one name or whole number")
    name = str(label).strip()
    if name.startswith("[") and isinstance(parsed(name), list):
        raise ValueError("has a list as its label; each record needs one name or whole number")
    if whole := _INTEGER.fullmatch(name):
        return whole[1]
    if len(name) > MOST_CHARACTERS:
        raise ValueError(f"has a label of {len(name):,} characters; name the text and then the label in data.fields")
    return name.lower() if name.lower() in ("true", "false") else name


def usual_spelling(label: str, spellings: dict[str, str]) -> str:
    """The first of the labels that differ from `label` only in case. Single letters stay apart."""
    return spellings.setdefault(label.casefold(), label) if len(label) > 1 else label


def classes_of(
    found: Mapping[str, Place], saved: Sequence[str], accounting: Accounting, declared: Sequence[str] | None = None
) -> dict[str, str]:
    """Label in the data → its name in the model, in the order of the model's outputs.

    The `saved` classes of the model are kept if the data has the same ones, by name or by number. Otherwise the classes
    are sorted.

    Args:
        found: label → its first sample.
        declared: ``data.labels``, which are the classes whatever the data has.

    Raises:
        UserError: there are too few or too many classes, or one that is not declared.
    """
    if declared is not None:
        return _declared_classes(found, declared, accounting)
    if not 2 <= len(found) <= MOST_CLASSES:
        has = f'only the class "{escaped(next(iter(found)))}"' if len(found) == 1 else f"{len(found):,} classes"
        hint = "give each class a subfolder" if accounting.unit == "image" else "name the label last in data.fields"
        raise UserError(f"the data has {has}; 2 to {MOST_CLASSES:,} are needed", key="data.files", hint=hint)
    if len(scores := [*filter(_FRACTION.fullmatch, found)]) > MOST_SCORES:
        problem = f"the labels look like scores, not classes: there are {len(found):,}, such as {scores[0]}"
        raise UserError(problem, key="data.files", hint="round them to a few classes; regression needs your own source")
    if accounting.unit != "image":  # a folder is made on purpose
        _refuse_doubtful_classes(found)
    folded = {label.casefold(): label for label in found}
    if len(saved) == len(found) and {name.casefold() for name in saved} == folded.keys() and len(folded) == len(found):
        return {folded[name.casefold()]: name for name in saved}
    numbers = [str(number) for number in range(len(saved))]
    if found.keys() == {*numbers} and len({*saved}) == len(saved) and saved[0] != "LABEL_0":
        accounting.note(found["0"], f'numbers stand for the classes that the model has, so 0 is "{saved[0]}"')
        return dict(zip(numbers, saved, strict=True))
    numeric = all(label.removeprefix("-").isascii() and label.removeprefix("-").isdigit() for label in found)
    return {label: label for label in (sorted(found, key=int) if numeric else sorted(found))}


def _refuse_doubtful_classes(labels: Mapping[str, Place]) -> None:
    for label, place in labels.items():
        parts = [part.strip() for part in _SEPARATOR.split(label)]
        if label in _UNLABELLED and not _is_on_a_scale(label, labels):
            meaning, remedy = "usually means that there is none", "remove such records"
        elif len(parts) > 1 and all(part in labels for part in parts):
            meaning, remedy = "lists several classes", "give each record one"
        else:
            continue
        hint = f"{remedy}, or if it is a class, list all classes in data.labels"
        raise UserError(f'{place} has the label "{escaped(label)}", which {meaning}', key="data.files", hint=hint)


def _is_on_a_scale(label: str, labels: Mapping[str, Place]) -> bool:
    """Whether a negative label is one of several, or the only alternative to 1."""
    return label == "-1" and ("-2" in labels or labels.keys() == {"-1", "1"})


def _declared_classes(found: Mapping[str, Place], declared: Sequence[str], accounting: Accounting) -> dict[str, str]:
    """The data may give the classes by name or, all of them, by number."""
    by_name = {name if name in found else name_of(name[:MOST_CHARACTERS]): name for name in declared}
    by_number = {str(number): name for number, name in enumerate(declared)}
    if len(by_name) < len(declared):
        raise UserError("a class is named twice", key="data.labels", value=list(declared), hint="name each once")
    if found.keys() <= by_name.keys():
        return by_name
    if found.keys() <= by_number.keys() and not by_name.keys() & by_number.keys():
        accounting.note(next(iter(found.values())), f'numbers stand for data.labels, so 0 is "{declared[0]}"')
        return by_number
    label = next(label for label in found if label not in by_name)
    known = ", ".join(f'"{escaped(name)}"' for name in declared[:20]) + ", …" * (len(declared) > 20)
    problem = f'{found[label]} has the class "{escaped(label)}", which is not in data.labels'
    raise UserError(problem, key="data.files", hint=f"the classes are {known}")
