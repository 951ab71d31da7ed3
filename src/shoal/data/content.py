"""The content of a message or a field: a text, a list of content parts, or structured data that is learned as JSON."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

from shoal.data.accounting import is_empty

REASONING = ("reasoning_content", "thinking", "reasoning")
"""Names of the reasoning that precedes an answer."""
_TEXT_KEYS = ("text", "value", "content")
_TEXT_TYPES = ("text", "input_text", "output_text")
_ATTACHMENT = re.compile("image|audio|video|file|document|tool|function|refusal|redacted|inline_?data")
"""Occurs in the type of a part without text, or in its only key."""


def plain(name: Any) -> str:
    """The name of a field or a role, as it is compared."""
    return str(name).strip().casefold()


def text_of(value: Any) -> str:
    """A text or a number as text. Raises `ValueError` for other values."""
    if value is None or isinstance(value, str):
        return value or ""
    if isinstance(value, int | float):
        return "" if is_empty(value) else str(value)
    raise ValueError(f"has a {type(value).__name__} where text is expected")


def text_or_json(value: Any) -> str:
    """As `text_of`, with a list or a table as JSON."""
    if isinstance(value, list | dict):
        return json.dumps(value, ensure_ascii=False, default=str)
    return text_of(value)


def is_flat_list(value: Any) -> bool:
    """Whether `value` is a list of texts or numbers."""
    return isinstance(value, list) and all(isinstance(item, str | int | float) for item in value)


def are_parts(content: Any) -> bool:
    """Whether `content` is a list of content parts, as opposed to data that happens to have such keys."""
    if not isinstance(content, list):
        return False
    if len(content) > 1 and all(isinstance(part, str) for part in content):
        return False
    return all(map(_is_part, content))


def _is_part(part: Any) -> bool:
    if not isinstance(part, Mapping):
        return isinstance(part, str)
    keys = _filled_keys(part)
    if "type" not in keys:
        return keys in (["text"], []) or {*keys} == {"text", "thought"} or is_attachment(keys[0])
    if part["type"] in (*_TEXT_TYPES, *REASONING):
        return True
    return "text" not in keys and is_attachment(part["type"])


def is_attachment(name: Any) -> bool:
    return _ATTACHMENT.search(str(name).casefold()) is not None


def _filled_keys(part: Mapping[str, Any]) -> list[str]:
    """Arrow gives every part the keys of all parts."""
    return [key for key, value in part.items() if value is not None]


def joined(parts: Sequence[Any], ignored: list[str]) -> tuple[str, str]:
    """The text and the reasoning in a list of content parts.

    Args:
        ignored: receives the types or keys of the parts that are left out.
    """
    texts = list[str]()
    thoughts = list[str]()
    for part in parts:
        if not isinstance(part, Mapping):
            texts.append(text_of(part))
            continue
        kind = part.get("type")
        if kind in REASONING or part.get("thought") is True:
            thoughts.append(text_of(first_of(part, (*REASONING, *_TEXT_KEYS))))
        elif kind not in (None, *_TEXT_TYPES):
            ignored.append(f"content.{kind}")
        elif (text := first_of(part, _TEXT_KEYS)) is not None:
            texts.append(text_of(text))
        else:
            ignored += [f"content.{key}" for key in _filled_keys(part) if key != "type"]
    return "".join(texts), "".join(thoughts)


def first_of(values: Mapping[str, Any], keys: Sequence[str]) -> Any:
    """The value of the first of `keys` that is not null."""
    return next((values[key] for key in keys if values.get(key) is not None), None)
