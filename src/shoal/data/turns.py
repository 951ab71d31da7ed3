"""Extracts a text or a conversation from a record, using the field names common in public datasets."""

from __future__ import annotations

import ast
import json
from collections.abc import Mapping, Sequence
from typing import Any, TypedDict

from shoal.errors import UserError

ASSISTANT = "assistant"
"""The only role whose turns count towards the loss."""

_FORMS = (
    ("text",),
    ("content",),
    ("messages",),
    ("conversations",),
    ("conversation",),
    ("prompt", "completion"),
    ("prompt", "response"),
    ("instruction", "input", "output"),
    ("instruction", "output"),
    ("instruction", "context", "response"),
    ("instruction", "response"),
    ("question", "answer"),
    ("question", "response"),
)
"""Known field sets: a text, a conversation, or prompt fields followed by the answer."""
_ROLES = {"human": "user", "gpt": ASSISTANT, "chatgpt": ASSISTANT, "bot": ASSISTANT, "model": ASSISTANT}
_UNNAMED = ("", "Unnamed: 0")
"""Names that table libraries give to the index column."""


class Turn(TypedDict):
    role: str
    content: str


def fields_of(records: Sequence[Mapping[str, Any]], name: str, given: Sequence[str] | None = None) -> tuple[str, ...]:
    """The fields to read from a file, detected from its first records.

    Args:
        name: the file's name, for errors.
        given: the job's ``data.fields``.

    Raises:
        UserError: the fields are ambiguous, or a given one does not exist.
    """
    there = list(dict.fromkeys(key for record in records for key in record))
    listed = ", ".join(json.dumps(key, ensure_ascii=False)[:40] for key in there[:20])
    if given is not None:
        for field in given:
            if field not in there:
                raise UserError(f"{name} has no such field", key="data.fields", value=field, hint=f"it has {listed}")
        return tuple(given)
    plain = {key.strip().casefold(): key for key in there}
    fits = [tuple(plain[part] for part in form) for form in _FORMS if plain.keys() >= set(form)]
    fits = [form for form in fits if not any(set(form) < set(other) for other in fits)]
    if not fits:
        texts = [key for key in there if key not in _UNNAMED and any(isinstance(r.get(key), str) for r in records)]
        fits = [(key,) for key in texts]
    if len(fits) == 1:
        return fits[0]
    hint = 'write fields = ["…"] for a text or messages field, or fields = ["…", "…"] for a prompt and an answer'
    raise UserError(
        f"{name} has {listed or 'no fields'}, and it is not clear which to train on", key="data.fields", hint=hint
    )


def read(record: Mapping[str, Any], fields: Sequence[str]) -> str | list[Turn]:
    """The text or the turns of a record; empty if something is missing.

    Raises:
        ValueError: it is neither.
    """
    *asked, last = (record.get(field) for field in fields)
    if not asked:
        last = _unpacked(last)
        return _turns(last) if isinstance(last, list) else _text(last)
    questions = _turns(asked[0]) if isinstance(asked[0], list) else []
    if not questions:
        question = "\n\n".join(filter(None, map(_text, asked)))
        questions = [Turn(role="user", content=question)] if question else []
    answers = _turns(last) if isinstance(last, list) else [Turn(role=ASSISTANT, content=_text(last))]
    return [*questions, *answers] if questions and any(turn["content"] for turn in answers) else []


def _turns(given: list[Any]) -> list[Turn]:
    turns: list[Turn] = []
    for each in given:
        role = each.get("role", each.get("from")) if isinstance(each, Mapping) else None
        if not isinstance(role, str):
            raise ValueError('has a message without a role; write each as {"role": "user", "content": "…"}')
        content = each.get("content", each.get("value"))
        if isinstance(content, list):  # images and other non-text parts are skipped
            content = "".join(_text(part.get("text")) for part in content if isinstance(part, Mapping))
        turns.append(Turn(role=_ROLES.get(role, role), content=_text(content)))
    return turns


def _unpacked(value: Any) -> Any:
    """Parse messages that a table stores as a JSON or Python string; return other values unchanged."""
    if not (isinstance(value, str) and value.startswith("[{") and value.rstrip().endswith("}]")):
        return value
    for parse in (json.loads, ast.literal_eval):
        try:
            found = parse(value)
        except (ValueError, SyntaxError, RecursionError, MemoryError):
            continue
        if all(isinstance(each, dict) and each.keys() & {"role", "from"} for each in found):
            return found
    return value


def _text(value: Any) -> str:
    if value is None or isinstance(value, str):
        return value or ""
    if isinstance(value, int | float):
        return str(value)
    raise ValueError(f"has a {type(value).__name__} where text is expected")
