"""What a record says: a text, or the turns of a conversation, by the names that public data sets give their fields."""

from __future__ import annotations

import ast
import json
from collections.abc import Mapping, Sequence
from typing import Any, TypedDict

from shoal.errors import UserError

ASSISTANT = "assistant"
"""Whose turns are learned; all others are only read."""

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
"""A text, a conversation, or questions and their answer, which is the last."""
_ROLES = {"human": "user", "gpt": ASSISTANT, "chatgpt": ASSISTANT, "bot": ASSISTANT, "model": ASSISTANT}
_UNNAMED = ("", "Unnamed: 0")
"""What tables call the numbers of their rows."""


class Turn(TypedDict):
    role: str
    content: str


def fields_of(records: Sequence[Mapping[str, Any]], name: str, given: Sequence[str] | None = None) -> tuple[str, ...]:
    """The fields that a file's records are read from, by its first records.

    Args:
        name: of the file, for errors.
        given: what the job says.

    Raises:
        UserError: the job must say it, or says what is not there.
    """
    there = list(dict.fromkeys(key for record in records for key in record))
    listed = ", ".join(json.dumps(key, ensure_ascii=False)[:40] for key in there[:20])
    if given is not None:
        for field in given:
            if field not in there:
                raise UserError(
                    f"{name} has none of this name", key="data.fields", value=field, hint=f"it has {listed}"
                )
        return tuple(given)
    plain = {key.strip().casefold(): key for key in there}
    fits = [tuple(plain[part] for part in form) for form in _FORMS if plain.keys() >= set(form)]
    fits = [form for form in fits if not any(set(form) < set(other) for other in fits)]
    if not fits:
        texts = [key for key in there if key not in _UNNAMED and any(isinstance(r.get(key), str) for r in records)]
        fits = [(key,) for key in texts]
    if len(fits) == 1:
        return fits[0]
    hint = 'write fields = ["…"] with that of the text or the messages, or fields = ["…", "…"] with question and answer'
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
        if isinstance(content, list):  # pictures and the like are left out
            content = "".join(_text(part.get("text")) for part in content if isinstance(part, Mapping))
        turns.append(Turn(role=_ROLES.get(role, role), content=_text(content)))
    return turns


def _unpacked(value: Any) -> Any:
    """Messages that a table holds as text, in JSON or as Python prints them."""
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
    raise ValueError(f"has a {type(value).__name__} where a text belongs")
