"""Recognises the fields of labelled records, of prompts, of preference pairs and of source-target pairs."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from shoal.data.content import plain
from shoal.data.records import open_records
from shoal.data.records.forms import check_given
from shoal.data.records.names import (
    ANSWERS,
    CONVERSATIONS,
    PROMPTS,
    REJECTED,
    TEXTS,
    is_preference,
    preference_pair,
    side_of,
)
from shoal.data.splits import Splits, find_splits
from shoal.data.turns import parsed
from shoal.errors import UserError

Records = Sequence[Mapping[str, Any]]

LABELS = ("label", "labels", "class", "category", "sentiment", "intent", "target")
"""Names of a label field, in order of preference. Only the first two make a text generator a classifier."""
_ANSWERS = (*CONVERSATIONS, "completion", "response", "output", "answer")
_RIGHT_ANSWERS = (
    *("answer", "ground_truth", *ANSWERS),
    *("reward_model.ground_truth", "answers.text", "answers", "golden_answers"),
)
_TEXTS = (
    *(("sentence1", "sentence2"), ("premise", "hypothesis"), ("question1", "question2"), ("question", "sentence")),
    *(("text1", "text2"), ("text_a", "text_b"), ("text", "text_pair"), ("question", "passage")),
    *((name,) for name in ("text", "sentence", "content", "review")),
)
_SOURCES_AND_TARGETS = (
    *(("source", "target"), ("src", "tgt"), ("source_text", "target_text"), ("input_text", "target_text")),
    *((name, "summary") for name in ("text", "document", "article", "dialogue")),
    ("article", "highlights"),
)
_NUMBER = re.compile(r"[-+.\d\s]*")


def first_records(files: Sequence[str], base: Path, encoding: str | None) -> Records:
    """The first records of the first training file that has any."""
    paths = find_splits(files, None, base, held_out=0.0).train
    for some in (paths[:1], paths):  # opening a file reads all of it, for its encoding
        if records := first_records_in(some, encoding):
            return records
    return []


def first_records_in(paths: Sequence[Path], encoding: str | None) -> Records:
    """The first records of the first of these files that has any. Empty if one is unreadable, which loading reports."""
    splits = Splits(train=paths)
    try:
        files = open_records(splits, encoding, splits.accounting())
    except UserError, OSError:
        return []
    return files[0].first if files else []


def has_preferences(records: Records, given: Sequence[str] | None) -> bool:
    """Whether the records, or the `given` fields of them, hold a chosen and a rejected answer."""
    if given is not None:
        return is_preference(given)
    return preference_pair(tuple(_names(records).values())) is not None


def has_labels(records: Records, given: Sequence[str] | None, *, encoder: bool) -> bool:
    """Whether the records are texts with a label.

    Args:
        encoder: the model cannot write text. For one that can, `given` fields are a prompt and its answer, and a label
            beside an answer rates that answer.
    """
    if given is not None:
        return encoder and len(given) > 1
    names = _names(records)
    if encoder:
        return any(name in names for name in LABELS)
    labels = [record.get(names[name]) for name in LABELS[:2] if name in names for record in records]
    return any(isinstance(label, str | int | float) for label in labels) and names.keys().isdisjoint(_ANSWERS)


def labelled_fields(records: Records, file: str, given: Sequence[str] | None) -> tuple[str, ...]:
    """The field of the text, or those of a pair of texts, and then that of the label.

    Raises:
        UserError: they are not clear.
    """
    names = _names(records)
    check_given(given, [*names.values()], file)
    hint = 'write fields = ["text", "label"], or ["first", "second", "label"] for pairs of texts'
    if given is not None and len(given) not in (2, 3):
        raise UserError("a classifier needs one or two texts and a label", key="data.fields", value=given, hint=hint)
    if given is not None:
        return tuple(given)
    label = next((names[name] for name in LABELS if name in names), None)
    texts = _first_form(_TEXTS, names)
    if not texts:
        words = [name for name in text_fields(records) if name != label]
        texts = tuple(words) if len(words) == 1 else ()
    if label is None or not texts:
        raise _unclear(file, names, "the label" if label is None else "the text", hint)
    return *texts, label


def preference_fields(records: Records, file: str, given: Sequence[str] | None) -> list[tuple[str, ...]]:
    """The fields of the prompt followed by that of the chosen answer, and likewise for the rejected answer.

    Raises:
        UserError: they are not clear.
    """
    names = _names(records)
    check_given(given, [*names.values()], file)
    if given is None and (pair := preference_pair(tuple(names.values()))) is not None:
        given = [*_first_form([(name,) for name in (*PROMPTS, *CONVERSATIONS)], names), *pair]
    if given is None or len(given) < 2:
        raise _unclear(
            file, names, "the chosen and the rejected answer", 'write fields = ["prompt", "chosen", "rejected"]'
        )
    answers = sorted(given[-2:], key=lambda name: side_of(name) == REJECTED)
    return [(*given[:-2], answer) for answer in answers]


def prompt_fields(records: Records, file: str, given: Sequence[str] | None) -> tuple[tuple[str, ...], str | None]:
    """The fields of a prompt, and that of its right answer if there is one.

    Raises:
        UserError: they are not clear.
    """
    names = _names([with_nested(record, [*(given or ()), *_RIGHT_ANSWERS]) for record in records])
    check_given(given, [*names.values()], file)
    if given is not None and len(given) > 1:
        return tuple(given[:-1]), given[-1]
    prompt = given or _first_form([(name,) for name in (*PROMPTS, *CONVERSATIONS, *TEXTS)], names)
    if not prompt:
        raise _unclear(file, names, "the prompt", 'write fields = ["prompt"], or ["prompt", "answer"]')
    return tuple(prompt), next((names[name] for name in _RIGHT_ANSWERS if name in names), None)


def with_nested(record: Mapping[str, Any], paths: Sequence[str]) -> dict[str, Any]:
    """`record` with a field for each of the dotted `paths` that leads into one of its tables."""
    nested = {}
    for path in paths:
        value: Any = record
        for key in path.split("."):
            table = None
            with suppress(ValueError):
                table = parsed(value)
            value = table.get(key) if isinstance(table, Mapping) else None
        if value is not None:
            nested[path] = value
    return {**record, **nested}


def source_and_target(records: Records) -> tuple[str, ...] | None:
    """The fields of a translation or a summary, if the records have known ones."""
    return _first_form(_SOURCES_AND_TARGETS, _names(records)) or None


def text_fields(records: Records) -> list[str]:
    """The fields that hold words, as opposed to numbers and identifiers."""
    return [name for name in _names(records).values() if _has_words(records, name)]


def _first_form(forms: Sequence[tuple[str, ...]], names: Mapping[str, str]) -> tuple[str, ...]:
    return next((tuple(names[name] for name in form) for form in forms if names.keys() >= {*form}), ())


def _has_words(records: Records, name: str) -> bool:
    """A CSV file has even its numbers as strings."""
    values = (record.get(name) for record in records)
    return plain(name) != "id" and any(isinstance(value, str) and not _NUMBER.fullmatch(value) for value in values)


def _unclear(file: str, names: Mapping[str, str], what: str, hint: str) -> UserError:
    listed = ", ".join(json.dumps(name, ensure_ascii=False)[:40] for name in [*names.values()][:20]) or "no fields"
    return UserError(f"{file} has {listed}, and it is not clear which is {what}", key="data.fields", hint=hint)


def _names(records: Records) -> dict[str, str]:
    """Normalised name → the name in the records."""
    return {plain(name): name for record in records for name in record}
