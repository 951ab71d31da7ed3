"""Messages as ``data.rendering = 2`` reads them, so that a run of Shoal 0.2 to 0.4 resumes with the tokens that it had.

Nothing here may change. It leaves out every part but text and reasoning, and refuses none.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from shoal.data.accounting import is_empty
from shoal.data.content import MARKS, REASONING, first_of, mark_of, plain, text_of, text_or_json
from shoal.data.turns import ASSISTANT, CALLING_ROLES, ROLES, Turn, check_length, json_list, parsed

_TEXT_KEYS = ("text", "value", "content")
_TEXT_TYPES = ("text", "input_text", "output_text")
_ATTACHMENT = re.compile("image|audio|video|file|document|tool|function|refusal|redacted|inline_?data")
"""Occurs in the type of a part without text, or in its only key."""
_ROLE_KEYS = ("role", "from", "speaker")
_CONTENT_KEYS = ("content", "value", "text", "parts")
_OTHER_KEYS = ("masked", "tool_calls", "function_call", "tool_call_id", "name")
_KNOWN = {*_ROLE_KEYS, *_CONTENT_KEYS, *REASONING, *MARKS, *_OTHER_KEYS}


def read_turns(messages: Sequence[Any], ignored: list[str]) -> list[Turn]:
    """As `shoal.data.turns.read_turns`."""
    check_length(messages)
    return [_turn(message, ignored) for message in messages]


def _are_parts(content: Any) -> bool:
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
        return keys in (["text"], []) or {*keys} == {"text", "thought"} or _is_attachment(keys[0])
    if part["type"] in (*_TEXT_TYPES, *REASONING):
        return True
    return "text" not in keys and _is_attachment(part["type"])


def _is_attachment(name: Any) -> bool:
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


def _turn(message: Any, ignored: list[str]) -> Turn:
    if not isinstance(message, Mapping):
        raise ValueError("has a list where one text or a list of messages is expected; join or choose its items")
    given = {plain(key): value for key, value in message.items()}
    if not isinstance(role := first_of(given, _ROLE_KEYS), str):
        raise ValueError('has a message without a role; write each as {"role": "user", "content": "…"}')
    turn = Turn(role=ROLES.get(plain(role), role), content="")
    content, reasoning = first_of(given, _CONTENT_KEYS), text_of(first_of(given, REASONING))
    calls = first_of(given, ("tool_calls", "function_call"))
    if plain(role) in CALLING_ROLES and calls is None:
        calls = content
    elif _are_parts(content) or (isinstance(content, list) and content is given.get("parts")):
        turn["content"], thought = joined(content, ignored)
        reasoning = reasoning or thought
    else:
        turn["content"] = text_or_json(content)
    if not is_empty(reasoning):
        turn["reasoning_content"] = reasoning
    if not is_empty(calls) and (calls := json_list(calls, "tool calls")):
        turn["tool_calls"] = [_call(call) for call in calls]
    for key in ("tool_call_id", "name"):
        if not is_empty(given.get(key)):
            turn[key] = text_of(given[key])
    if turn["role"] == ASSISTANT:
        marks = {key: mark_of(given[key]) for key in MARKS if not is_empty(given.get(key))}
        ignored += [key for key, mark in marks.items() if mark is None]
        if False in marks.values() or given.get("masked") is True:
            turn["learned"] = False
    ignored += [key for key, value in given.items() if key not in _KNOWN and not is_empty(value)]
    return turn


def _call(call: Any) -> dict[str, Any]:
    """A tool call with its arguments as a table: templates would quote a string of JSON once more."""
    function = (call.get("function") or call) if isinstance(call, Mapping) else None
    if not isinstance(function, Mapping) or not isinstance(function.get("name"), str):
        raise ValueError('has a tool call without a name; write it as {"name": "…", "arguments": {…}}')
    arguments = first_of(function, ("arguments", "parameters"))
    if isinstance(arguments, str) and arguments.lstrip().startswith('"'):  # encoded as JSON twice
        with suppress(ValueError):
            arguments = json.loads(arguments)
    arguments = {} if is_empty(arguments) else parsed(arguments)
    made = {"type": "function", "function": {"name": function["name"], "arguments": arguments}}
    return made | ({"id": call["id"]} if call.get("id") else {})
