"""Conversations, and how they are read from the message formats of public datasets.

Messages are normalised to the form that the chat templates of `transformers` take.
"""

from __future__ import annotations

import ast
import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NotRequired, TypedDict

from shoal.data.accounting import is_empty
from shoal.data.content import REASONING, are_parts, first_of, joined, plain, text_of, text_or_json
from shoal.data.formats.json_values import MOST_DEPTH, is_too_deep

SYSTEM, USER, ASSISTANT, TOOL = "system", "user", "assistant", "tool"
"""Only the assistant's turns count towards the loss."""
MARKS = ("weight", "train", "training", "loss", "loss_mask", "loss_weight", "label")
"""Names of a mark that is false or 0 on what is not to be learned."""
MOST_TURNS = 10_000
"""Messages in a list."""

_USUAL_ROLES = (SYSTEM, USER, ASSISTANT)
_CALLS = ("function_call", "tool_call")
_ROLES = {
    **dict.fromkeys((SYSTEM, "developer"), SYSTEM),
    **dict.fromkeys((USER, "human", "prompter"), USER),
    **dict.fromkeys((ASSISTANT, "gpt", "chatgpt", "bot", "model", "ai", *_CALLS), ASSISTANT),
    **dict.fromkeys((TOOL, "function", "observation", "ipython", "function_response", "tool_response"), TOOL),
}
_ROLE_KEYS = ("role", "from", "speaker")
_CONTENT_KEYS = ("content", "value", "text", "parts")
_KNOWN = {
    *_ROLE_KEYS,
    *_CONTENT_KEYS,
    *REASONING,
    *MARKS,
    "masked",
    "tool_calls",
    "function_call",
    "tool_call_id",
    "name",
}


class Turn(TypedDict):
    """A message. ``learned`` is False on an answer that is only context."""

    role: str
    content: str
    reasoning_content: NotRequired[str]
    tool_calls: NotRequired[list[dict[str, Any]]]
    tool_call_id: NotRequired[str]
    name: NotRequired[str]
    learned: NotRequired[bool]


@dataclass(frozen=True, slots=True)
class Conversation:
    """Turns, the JSON schemas of the tools that the assistant may call, and further variables for the template."""

    turns: Sequence[Turn]
    tools: Sequence[Mapping[str, Any]] = ()
    variables: Mapping[str, Any] = field(default_factory=dict)


def is_learned(turn: Turn) -> bool:
    """Whether `turn` is an answer that counts towards the loss."""
    if turn["role"] != ASSISTANT or not turn.get("learned", True):
        return False
    return not is_empty(turn["content"]) or "tool_calls" in turn or "reasoning_content" in turn


def oddities(turns: Sequence[Turn]) -> list[str]:
    """Descriptions of the turns that are probably not what their author meant."""
    roles = dict.fromkeys(turn["role"] for turn in turns if turn["role"] not in (SYSTEM, USER, ASSISTANT, TOOL))
    notes = [f'a message has the unknown role "{role[:40]}", and is not learned' for role in roles]
    if any(turn["role"] == USER and is_empty(turn["content"]) for turn in turns):
        notes.append("a message of the user has no text")
    if any(
        not isinstance(call["function"]["arguments"], dict) for turn in turns for call in turn.get("tool_calls", ())
    ):
        notes.append("the arguments of a tool call are no JSON object")
    return notes


def as_context(turns: Sequence[Turn]) -> list[Turn]:
    """`turns` with none of their answers learned."""
    return [{**turn, "learned": False} if turn["role"] == ASSISTANT else turn for turn in turns]


def read_turns(messages: Sequence[Any], ignored: list[str] | None = None) -> list[Turn]:
    """Normalise messages in the formats of OpenAI, Gemini, ShareGPT and `transformers`.

    Args:
        ignored: receives the names of keys, and the types of content parts, that are left out.

    Raises:
        ValueError: a message is malformed. The text continues a sentence that begins with the record.
    """
    if len(messages) > MOST_TURNS:
        raise ValueError(f"has {len(messages):,} messages, and the limit is {MOST_TURNS:,}")
    return [_turn(message, [] if ignored is None else ignored) for message in messages]


def _turn(message: Any, ignored: list[str]) -> Turn:
    if not isinstance(message, Mapping):
        raise ValueError("has a list where one text or a list of messages is expected; join or choose its items")
    if len(message) == 2 and isinstance(text := message.get("content"), str) and message.get("role") in _USUAL_ROLES:
        return Turn(role=message["role"], content=text)  # as below, but ten times as fast
    given = {plain(key): value for key, value in message.items()}
    if not isinstance(role := first_of(given, _ROLE_KEYS), str):
        raise ValueError('has a message without a role; write each as {"role": "user", "content": "…"}')
    turn = Turn(role=_ROLES.get(plain(role), role), content="")
    content, reasoning = first_of(given, _CONTENT_KEYS), text_of(first_of(given, REASONING))
    calls = first_of(given, ("tool_calls", "function_call"))
    if plain(role) in _CALLS and calls is None:
        calls = content
    elif are_parts(content) or (isinstance(content, list) and content is given.get("parts")):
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


def mark_of(value: Any) -> bool | None:
    """Whether a mark says to learn; None if it is neither true nor false, like a weight of 0.5."""
    word = value.strip().casefold() if isinstance(value, str) else value
    if word in (False, "false", "no", "0", "0.0"):
        return False
    return True if word in (True, "true", "yes", "1", "1.0") else None


def is_messages(value: Any) -> bool:
    """Whether `value` is a list of messages."""
    if not (isinstance(value, list) and value and isinstance(value[0], Mapping)):
        return False
    return any(plain(key) in _ROLE_KEYS for key in value[0])


def unpacked(value: Any) -> Any:
    """Parse messages that a table stores as a string; return other values unchanged."""
    if isinstance(value, str) and value.startswith("[") and value[1:20].lstrip().startswith("{"):
        found = parsed(value) if value.rstrip().endswith("]") else None
        if isinstance(found, list) and all(is_messages([each]) for each in found):
            return found
    return value


def messages_or_text(value: Any) -> Any:
    """A prompt or an answer as a list of messages, or else as text. Other tables are written as JSON, even if they have
    keys such as "from" or "role"."""
    content = unpacked(value)
    tables = [content] if isinstance(content, Mapping) else content
    if not (isinstance(tables, list) and tables and all(isinstance(each, Mapping) for each in tables)):
        return value
    if any(map(_is_known_message, tables)):
        return tables
    return text_or_json(value)


def _is_known_message(message: Mapping[Any, Any]) -> bool:
    given = {plain(key): value for key, value in message.items()}
    has_content = not given.keys().isdisjoint((*_CONTENT_KEYS, "tool_calls", "function_call"))
    return has_content and plain(first_of(given, _ROLE_KEYS)) in _ROLES


def parsed(value: Any) -> Any:
    """The list or table that a string holds as JSON or as a Python literal; otherwise `value`.

    Raises:
        ValueError: it is nested too deeply.
    """
    if not isinstance(value, str):
        return value
    for parse in (json.loads, ast.literal_eval):
        try:
            found = parse(value)
        except (ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
            continue
        if is_too_deep(found):
            raise ValueError(f"has a value that is nested more than {MOST_DEPTH} levels deep")
        return found if isinstance(found, list | dict) else value
    return value


def json_list(value: Any, what: str) -> list[Any]:
    """A list that may be stored as a string, or as its only element. Raises `ValueError` otherwise."""
    found = parsed(value)
    if not isinstance(found, list | dict):
        raise ValueError(f"has {what} that cannot be read as a JSON list")
    return found if isinstance(found, list) else [found]
