"""Recognises the fields of labelled records and of preference pairs by their names."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import Any

from shoal.data import documents, formats

Records = Sequence[Mapping[str, Any]]

FIRST = 100
"""Number of records inspected."""
LABELS = ("label", "labels", "class", "category", "sentiment", "intent", "target")
"""Names of a label field, in order of preference. Only the first two make a text generator a classifier."""
PREFERENCE = ("chosen", "rejected")
_ANSWERS = ("messages", "conversations", "conversation", "completion", "response", "output", "answer")


def first_records(files: Sequence[Path], encoding: str | None) -> Records:
    """The first records of the first file that has any."""
    for path in files:
        if (read := formats.reader(path)) is None or path.name in ("dataset_info.json", "dataset_dict.json"):
            continue
        binary = path.suffix.lower() in formats.BINARY
        for document in documents.find([path], documents.BYTES if binary else encoding).documents:
            if found := list(islice(read(document, None), FIRST)):
                return found
    return []


def has_preferences(records: Records, given: Sequence[str] | None) -> bool:
    """Whether the records, or the `given` fields of them, hold a chosen and a rejected answer."""
    return {*PREFERENCE} <= (_names(records).keys() if given is None else {_plain(name) for name in given})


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
    return any(name in names for name in LABELS[:2]) and not any(name in names for name in _ANSWERS)


def _names(records: Records) -> dict[str, str]:
    """Normalised name → the name in the records."""
    return {_plain(name): name for record in records for name in record}


def _plain(name: str) -> str:
    return name.strip().casefold()
