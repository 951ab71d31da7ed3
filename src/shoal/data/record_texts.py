"""A record as one document of a corpus: its text, its conversation as text, or its ready token ids.

Fields and marks are found as for a whole corpus, by `shoal.data.records.forms`. Shards have no loss mask, so text that
is marked as not to be learned is left out, and ready ids with such a mask are refused.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from shoal.data.accounting import is_empty
from shoal.data.content import MARKS, REASONING, plain
from shoal.data.decoding import UndecodableError
from shoal.data.formats.values import size_of
from shoal.data.records.forms import Forms, check_given, fitting, known_forms, marked, unclear, without_rejected
from shoal.data.records.names import ANSWERS, CHOSEN, CONTEXTS, CONVERSATIONS, PROMPTS, SYSTEMS, TEXTS
from shoal.data.turns import Turn, is_messages, learned_content, parsed, read_turns, unpacked
from shoal.errors import UserError

Records = Sequence[Mapping[str, Any]]

IDS = ("input_ids", "token_ids", "tokens", "ids")
"""Names of a field with ready ids, in order of preference."""
MASK = "attention_mask"
"""The field that tells ready ids from their padding."""
LABELS = "labels"
LOSS_MASKS = ("loss_mask", "completion_mask", "assistant_masks")
"""The fields beside ready ids that say which of them are learned."""
SHORTEST_PROSE = 40
MAIN_SHARE = 0.7
"""A field with an unknown name is the text if it has so many characters on average, and this share of all of them."""
_KNOWN = (*TEXTS, *CONVERSATIONS, *PROMPTS, *ANSWERS)
_HISTORY = "history"
_BESIDE = (*SYSTEMS, _HISTORY, *CONTEXTS, *REASONING)
_SEPARATOR = "\n\n"


class Dropped(bytes):
    """The empty document of a record that is not learned, with the `reason`, and the `error` if it is undecodable."""

    reason: str
    error: UndecodableError | None

    @classmethod
    def of(cls, reason: str, error: UndecodableError | None = None) -> Self:
        made = cls()
        made.reason = reason
        made.error = error
        return made


NO_TEXT = Dropped.of("no text")


def text_fields(records: Records, name: str, given: Sequence[str] | None = None) -> list[str]:
    """The fields whose values usually make a document, in order.

    Args:
        records: the first ones of the file or dataset `name`.
        given: the job's ``data.fields``.

    Raises:
        UserError: the records have no text, or lack a given field.
    """
    there = list(dict.fromkeys(key for record in records for key in record))
    check_given(given, there, name)
    if given and len(given) == 1 and all(isinstance(record.get(given[0]), int | float) for record in records):
        problem = f"{name}: a record has a number where a text is expected"
        raise UserError(problem, key="data.fields", hint="name the fields with the text")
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
                return _with_context(form, there)
            values = (record.get(key) for key in form for record in records)
            if any(plain(key) in _KNOWN for key in form) or any(is_messages(unpacked(value)) for value in values):
                return [*form]
    return []


def _with_context(form: Sequence[str], there: Collection[str]) -> list[str]:
    """A prompt and its answer, with the system prompt and the history before them, and the context and the reasoning
    between them."""

    def named(names: Collection[str]) -> list[str]:
        return [key for key in there if plain(key) in names and key not in form]

    return [*named(SYSTEMS), *named([_HISTORY]), *form[:-1], *named(CONTEXTS), *named(REASONING), form[-1]]


def _main_field(records: Records, there: Sequence[str]) -> list[str]:
    texts = {key: [record[key] for record in records if isinstance(record.get(key), str)] for key in there}
    sizes = {key: size_of(values) for key, values in texts.items()}
    least = max(1, MAIN_SHARE * sum(sizes.values()), SHORTEST_PROSE * len(records))
    return [key for key, size in sizes.items() if size >= least]


def have_known_names(records: Records) -> bool:
    """Whether these records need no ``data.fields``: their names tell which fields to read, and leave no choice."""
    return max((len(fitting(record, known_forms(tuple(record)))) for record in records), default=0) == 1


def is_needed(column: str, fields: Sequence[str], *, exact: bool) -> bool:
    """Whether `document_of` may look at a column."""
    name = plain(column)
    is_known = not exact and name in (*_KNOWN, *_BESIDE, CHOSEN)
    return is_known or column in fields or name in (*MARKS, MASK, LABELS, *LOSS_MASKS)


def document_of(
    record: Mapping[str, Any] | UndecodableError, fields: Sequence[str], name: str, *, exact: bool
) -> bytes | NDArray[Any]:
    """The ready ids of `record`, or else its texts in UTF-8 with an empty line between two; or `Dropped`.

    Args:
        fields: as `text_fields` gives them for the file `name`.
        exact: they are the job's ``data.fields``. Otherwise they apply only to a record without known names.

    Raises:
        UserError: a field holds something else, it is not clear which to read, or only some ids are to be learned.
    """
    if isinstance(record, UndecodableError):
        return Dropped.of(record.reason, record)
    text = record.get(_only_text(tuple(record), tuple(fields), exact=exact))
    if isinstance(text, str) and not text.startswith("[") and not is_empty(text):  # the usual case, made fast
        return text.encode()
    fields = _fields_of(record, fields, name, exact=exact)
    first = record.get(fields[0]) if fields else None
    if len(fields) <= 1 and is_empty(first):
        return NO_TEXT
    try:
        if reason := marked(record, fields, set(), conversation=len(fields) > 1 or is_messages(unpacked(first))):
            return Dropped.of(reason)
        if (ids := _as_ids(record, fields[0])) is not None:
            return _learned_ids(ids, record, name)
        texts = [text for field in fields for text in _texts(record.get(field), field) if not is_empty(text)]
        return _SEPARATOR.join(texts).encode() or NO_TEXT
    except ValueError as error:
        raise UserError(f"{name}: a record {error}", key="data.fields", hint="name the fields with the text") from error


@lru_cache(maxsize=256)
def _only_text(keys: tuple[str, ...], usual: tuple[str, ...], *, exact: bool) -> Any:
    """The field to read in all records with these keys, if they have no other form and no mark. Otherwise None."""
    forms = [usual] if exact else [form for tier in known_forms(keys) for form in tier] or [usual]
    is_plain = len(forms) == len(forms[0]) == 1 and not any(plain(key) in MARKS for key in keys)
    return forms[0][0] if is_plain else None


def _fields_of(record: Mapping[str, Any], usual: Sequence[str], name: str, *, exact: bool) -> Sequence[str]:
    if exact:
        return without_rejected(usual) if len(usual) > 1 else usual
    if not (tiers := known_forms(tuple(record))):
        return () if known_forms(tuple(usual)) else usual  # a prompt without its answer, or the like
    forms = fitting(record, tiers)
    if len(forms) > 1:
        raise unclear(list(record), name)
    return _with_context(forms[0], record) if forms and len(forms[0]) > 1 else next(iter(forms), ())


def _cell(value: Any) -> Any:
    """A CSV file holds a list as its text."""
    with suppress(ValueError):
        return parsed(value)
    return value


def _as_ids(record: Mapping[str, Any], field: str) -> list[Any] | None:
    value = _cell(record.get(field)) if field in IDS else record.get(field)
    return value if isinstance(value, list) and value and type(value[0]) is int else None


def _learned_ids(values: list[Any], record: Mapping[str, Any], name: str) -> NDArray[Any]:
    """The ids without their padding. Raises a `UserError` unless all are to be learned, as the next of each other."""
    ids = np.array(values)
    kept = np.ones(len(ids), bool) if is_empty(record.get(MASK)) else np.array(parsed(record[MASK]), bool)
    if ids.dtype.kind != "i" or ids.shape != kept.shape:
        raise ValueError("has ids that are not whole numbers, or a mask of another length")
    for field, value in record.items():
        is_labels = plain(field) == LABELS
        if not (is_labels or plain(field) in LOSS_MASKS) or not isinstance(marks := _cell(value), list):
            continue
        if np.shape(marks) != ids.shape or not _learns_all(ids[kept], np.array(marks)[kept], is_labels=is_labels):
            problem = f'{name}: a record excludes ids from the loss by "{field}", but ready tokens are all learned'
            hint = "give `shoal finetune` the prompts and answers as text, or remove that field to learn all"
            raise UserError(problem, key="data.files", hint=hint)
    return ids[kept].astype(np.int64)


def _learns_all(ids: NDArray[Any], marks: NDArray[Any], *, is_labels: bool) -> bool:
    """The first id is never a target. Labels may be shifted already."""
    if is_labels:
        return np.array_equal(marks[1:], ids[1:]) or np.array_equal(marks[:-1], ids[1:])
    return bool(marks[1:].all())


def _texts(value: Any, field: str) -> list[str]:
    if is_empty(value):
        return []
    if is_messages(messages := unpacked(value)):
        turns = [turn for turn in read_turns(messages, text_only=True) if turn.get("learned", True)]
        return [text for turn in turns for text in _texts_of_turn(turn)]
    if plain(field) == _HISTORY and isinstance(pairs := _cell(value), list):
        value = [text for pair in pairs for text in (pair if isinstance(pair, list | tuple) else [pair])]
    items = value if isinstance(value, list) else [value]
    if not all(isinstance(item, str | int | float) for item in items):
        raise ValueError(f"has neither a text nor messages in {json.dumps(field, ensure_ascii=False)}")
    return [str(item) for item in items]


def _texts_of_turn(turn: Turn) -> list[str]:
    calls = [json.dumps(call["function"], ensure_ascii=False, default=str) for call in turn.get("tool_calls", ())]
    return [turn.get("reasoning_content", ""), learned_content(turn), *calls]
