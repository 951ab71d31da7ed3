"""A record as one document of a corpus: its text, its conversation as text, or its ready token ids."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
from numpy.typing import NDArray

from shoal.data.accounting import is_empty
from shoal.data.content import plain
from shoal.data.formats.values import size_of
from shoal.data.records.forms import Forms, check_given
from shoal.data.records.names import ANSWERS, CONTEXTS, CONVERSATIONS, PROMPTS, SYSTEMS, TEXTS
from shoal.data.turns import is_messages, parsed, read_turns, unpacked
from shoal.errors import UserError

Records = Sequence[Mapping[str, Any]]

IDS = ("input_ids", "token_ids", "tokens", "ids")
"""Names of a field with ready ids, in order of preference."""
MASK = "attention_mask"
"""The field that tells ready ids from their padding."""
SHORTEST_PROSE = 40
MAIN_SHARE = 0.7
"""A field with an unknown name is the text if it has so many characters on average, and this share of all of them."""
_KNOWN = (*TEXTS, *CONVERSATIONS, *PROMPTS, *ANSWERS)
_SEPARATOR = "\n\n"


def text_fields(records: Records, name: str, given: Sequence[str] | None = None) -> list[str]:
    """The fields whose values make a document, in order.

    Args:
        records: the first ones of the file or dataset `name`.
        given: the job's ``data.fields``.

    Raises:
        UserError: the records have no text, or lack a given field.
    """
    there = list(dict.fromkeys(key for record in records for key in record))
    check_given(given, there, name)
    if found := given or id_fields(records) or _known_fields(records, there, name) or _main_field(records, there):
        return [*found]
    listed = ", ".join(json.dumps(key, ensure_ascii=False)[:40] for key in there[:20]) or "no fields"
    hint = """if some fields are text, name them: --set 'data.fields=["title", "body"]'"""
    raise UserError(f"{name} has {listed}, and none is clearly a text", key="data.fields", hint=hint)


def id_fields(records: Records) -> list[str]:
    """The field of ready ids, followed by its mask if there is one. Empty if they have none, or also the text."""
    there = {key for record in records for key in record}
    if any(plain(key) in _KNOWN for key in there):
        return []
    field = next((key for key in IDS if has_ids(records, [key])), None)
    return [] if field is None else [field, *there & {MASK}]


def has_ids(records: Records, fields: Sequence[str]) -> bool:
    """Whether these `fields` of the records give ready ids, and not text."""
    return any(_as_ids(record, fields[0]) is not None for record in records)


def _known_fields(records: Records, there: Sequence[str], name: str) -> list[str]:
    """Those of a text, a conversation, or a prompt with its context and its answer."""
    with suppress(UserError):
        forms = Forms(records, name)
        for form in max(map(forms.fitting, records), key=len, default=[])[:1]:
            if len(form) > 1:
                systems = [key for key in there if plain(key) in SYSTEMS]
                contexts = [key for key in there if plain(key) in CONTEXTS and key not in form]
                return [*systems, *form[:-1], *contexts, form[-1]]
            values = (record.get(key) for key in form for record in records)
            if any(plain(key) in _KNOWN for key in form) or any(is_messages(unpacked(value)) for value in values):
                return [*form]
    return []


def _main_field(records: Records, there: Sequence[str]) -> list[str]:
    texts = {key: [record[key] for record in records if isinstance(record.get(key), str)] for key in there}
    sizes = {key: size_of(values) for key, values in texts.items()}
    least = max(1, MAIN_SHARE * sum(sizes.values()), SHORTEST_PROSE * len(records))
    return [key for key, size in sizes.items() if size >= least]


def document_of(record: Mapping[str, Any], fields: Sequence[str], name: str) -> bytes | NDArray[Any]:
    """The ready ids of `record`, or else the texts of its `fields` in UTF-8, with an empty line between two.

    Raises:
        UserError: a field of this record in the file `name` holds something else.
    """
    first = record.get(fields[0])
    if len(fields) == 1 and isinstance(first, str) and not first.startswith("["):  # the usual case, made fast
        return b"" if first.isspace() else first.encode(errors="replace")
    try:
        if len(fields) == 1 and isinstance(first, int | float) and not is_empty(first):
            raise ValueError("has a number where a text is expected")
        if (ids := _as_ids(record, fields[0])) is not None:
            return _without_padding(ids, record.get(MASK) if MASK in fields else None)
        texts = [text for field in fields for text in _texts(record.get(field), field) if not is_empty(text)]
    except ValueError as error:
        raise UserError(f"{name}: a record {error}", key="data.fields", hint="name the fields with the text") from error
    return _SEPARATOR.join(texts).encode(errors="replace")


def _as_ids(record: Mapping[str, Any], field: str) -> list[Any] | None:
    value = record.get(field)
    if field in IDS and isinstance(value, str):  # a cell of a CSV file
        with suppress(ValueError):
            value = parsed(value)
    return value if isinstance(value, list) and value and type(value[0]) is int else None


def _without_padding(values: list[Any], mask: Any) -> NDArray[Any]:
    with suppress(ValueError):
        ids = np.array(values)
        kept = np.ones(len(ids), bool) if is_empty(mask) else np.array(parsed(mask), bool)
        if ids.dtype.kind == "i" and ids.shape == kept.shape:
            return ids[kept].astype(np.int64)
    raise ValueError("has ids that are not whole numbers, or a mask of another length")


def _texts(value: Any, field: str) -> list[str]:
    if is_empty(value):
        return []
    if is_messages(messages := unpacked(value)):
        turns = read_turns(messages, text_only=True)
        return [text for turn in turns for text in (turn.get("reasoning_content", ""), turn["content"])]
    items = value if isinstance(value, list) else [value]
    if not all(isinstance(item, str | int | float) for item in items):
        raise ValueError(f"has neither a text nor messages in {json.dumps(field, ensure_ascii=False)}")
    return [str(item) for item in items]
