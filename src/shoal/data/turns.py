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
from shoal.data.content import REASONING, NotText, Omissions, first_of, mark_of, plain, text_of, text_or_json
from shoal.data.decoding import has_surrogates
from shoal.data.formats.json_values import MOST_DEPTH, is_too_deep
from shoal.data.parts import ID_KEYS, NAME_KEYS, Content, Keys, are_parts

SYSTEM, USER, ASSISTANT, TOOL = "system", "user", "assistant", "tool"
"""Only the assistant's turns count towards the loss."""
MOST_TURNS = 10_000
"""Messages in a list."""

_USUAL_ROLES = (SYSTEM, USER, ASSISTANT)
CALLING_ROLES = ("function_call", "tool_call")
ROLES = {
    **dict.fromkeys((SYSTEM, "developer"), SYSTEM),
    **dict.fromkeys((USER, "human", "prompter"), USER),
    **dict.fromkeys((ASSISTANT, "gpt", "chatgpt", "bot", "model", "ai", *CALLING_ROLES), ASSISTANT),
    **dict.fromkeys((TOOL, "function", "observation", "ipython", "function_response", "tool_response"), TOOL),
}
_ROLE_KEYS = ("role", "from", "speaker")
_CONTENT_KEYS = ("content", "value", "text", "parts")
_CALL_KEYS = ("tool_calls", "function_call", "toolcalls", "functioncall")
_ARGUMENT_KEYS = ("arguments", "parameters", "args", "input")


class Turn(TypedDict):
    """A message.

    ``learned`` is False on an answer that is only context. Otherwise ``context`` may have the ranges of characters in
    its content that are.
    """

    role: str
    content: str
    reasoning_content: NotRequired[str]
    tool_calls: NotRequired[list[dict[str, Any]]]
    tool_call_id: NotRequired[str]
    name: NotRequired[str]
    learned: NotRequired[bool]
    context: NotRequired[list[tuple[int, int]]]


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


def learned_content(turn: Turn) -> str:
    """The content of a turn for a task without a loss mask: all but what is marked as context."""
    content = turn["content"] if turn.get("learned", True) else ""
    for start, stop in reversed(turn.get("context", ())):
        content = content[:start] + content[stop:]
    return content


def as_context(turns: Sequence[Turn]) -> list[Turn]:
    """`turns` with none of their answers learned."""
    made: list[Turn] = [{**turn, "learned": False} if turn["role"] == ASSISTANT else turn for turn in turns]
    for turn in made:
        turn.pop("context", None)
    return made


def read_turns(
    messages: Sequence[Any], ignored: list[str] | None = None, *, prefix: str = "", text_only: bool = False
) -> list[Turn]:
    """Normalise messages in the formats of OpenAI, Anthropic, Gemini, LangChain, ShareGPT and `transformers`.

    Each key and each part is read, added to `ignored` or refused. Results of tools become turns of their own.

    Args:
        ignored: receives the names of the keys and parts that are left out.
        prefix: begins those names.
        text_only: leave out images and the like, instead of refusing them.

    Raises:
        ValueError: a message is malformed, or `NotText`. The text continues a sentence that begins with the record.
    """
    if len(messages) > MOST_TURNS:
        raise ValueError(f"has {len(messages):,} messages, and the limit is {MOST_TURNS:,}")
    omissions = Omissions(names=[] if ignored is None else ignored, prefix=prefix, text_only=text_only)
    return [turn for message in messages for turn in _turns(message, omissions)]


def _turns(message: Any, omissions: Omissions) -> list[Turn]:
    if not isinstance(message, Mapping):
        if type(message) is int:
            raise ValueError('has a list of numbers; if they are token ids, write source = "shards"')
        raise ValueError("has a list where one text or a list of messages is expected; join or choose its items")
    if len(message) == 2 and isinstance(text := message.get("content"), str) and message.get("role") in _USUAL_ROLES:
        return [Turn(role=message["role"], content=text)]  # as below, but ten times as fast
    keys = Keys(message)
    if not isinstance(role := keys.take(_ROLE_KEYS), str):
        raise ValueError('has a message without a role; write each as {"role": "user", "content": "…"}')
    turn = Turn(role=ROLES.get(plain(role), role), content="")
    content = _content(keys, role, omissions)
    turn["content"] = content.text
    if reasoning := content.reasoning:
        turn["reasoning_content"] = reasoning
    if content.calls and turn["role"] != ASSISTANT:
        omissions.refuse("tool_calls", "a tool call outside an answer")
    elif content.calls:
        turn["tool_calls"] = [_call(call, omissions.inside("tool_calls")) for call in content.calls]
    turn |= _origin(keys.take(("tool_call_id",)), keys.take(("name", "tool_name")))
    if turn["role"] == ASSISTANT:
        _mark(turn, keys, content)
    else:
        keys.take_marks(only=False)
    has_content = content.text or content.calls or reasoning or any(plain(key) in _CONTENT_KEYS for key in message)
    if not has_content and not omissions.text_only and (unread := keys.left()):
        raise NotText(f"has a message without content, and {omissions.quoted(next(iter(unread)))} is not read")
    keys.account(omissions)
    results = [Turn(role=TOOL, content=each.text) | _origin(each.call_id, each.name) for each in content.results]
    has_only_results = results and is_empty(turn["content"]) and not (content.calls or reasoning)
    if has_only_results:
        return results
    if results and turn["role"] == ASSISTANT:
        raise ValueError("has the result of a tool inside an answer; give it a message of its own")
    return [*results, turn]


def _content(keys: Keys, role: str, omissions: Omissions) -> Content:
    """All that a message says, whether in its own keys or in parts."""
    name = keys.find(_CONTENT_KEYS)
    value = keys.take(_CONTENT_KEYS)
    calls = keys.take(_CALL_KEYS)
    content = Content()
    if plain(role) in CALLING_ROLES and calls is None:
        calls = value
    elif (name == "parts" and isinstance(value, list)) or are_parts(value, is_result=ROLES.get(plain(role)) == TOOL):
        content.add_parts(value, omissions.inside("content"))
    else:
        content.text = text_or_json(value)
    if not is_empty(calls):
        content.calls += [call for call in json_list(calls, "tool calls") if call not in content.calls]
    content.text += text_of(keys.take(("refusal",)))
    reasoning = text_of(keys.take(REASONING))
    if not is_empty(reasoning) and reasoning != content.reasoning:
        content.reasoning = reasoning + content.reasoning
    if is_empty(content.reasoning):
        content.reasoning = ""
    return content


def _origin(call_id: Any, name: Any) -> Any:
    """The keys of a turn that say which call it answers, and who speaks."""
    values = {"tool_call_id": call_id, "name": name}
    return {key: text_of(value) for key, value in values.items() if not is_empty(value)}


def _mark(turn: Turn, keys: Keys, content: Content) -> None:
    """Set what of an answer is only context."""
    marks = keys.take_marks()
    is_masked = mark_of(keys.peek("masked"))
    if is_masked is not None:
        keys.take(("masked",))
    has_only_context = sum(stop - start for start, stop in content.context) == len(content.text) and not content.calls
    if False in marks or is_masked or (content.context and has_only_context):
        turn["learned"] = False
    elif content.context:
        turn["context"] = content.context


def _call(call: Any, omissions: Omissions) -> dict[str, Any]:
    """A tool call with its arguments as a table: templates would quote a string of JSON once more."""
    outer = Keys(call if isinstance(call, Mapping) else {})
    inner = Keys(outer.take(("function",))) if isinstance(outer.peek("function"), Mapping) else outer
    if not isinstance(name := inner.take(NAME_KEYS), str):
        raise ValueError('has a tool call without a name; write it as {"name": "…", "arguments": {…}}')
    arguments = (inner if inner.find(_ARGUMENT_KEYS) else outer).take(_ARGUMENT_KEYS)
    call_id = outer.take(ID_KEYS)
    outer.take(("type",))
    outer.take(("index",))
    if arguments is None and (unread := inner.left() | outer.left()):
        problem = f"has a tool call without arguments, and {omissions.quoted(next(iter(unread)))} is not read"
        raise ValueError(f'{problem}; write it as {{"name": "…", "arguments": {{…}}}}')
    for keys in (outer,) if inner is outer else (outer, inner):
        keys.account(omissions)
    if isinstance(arguments, str) and arguments.lstrip().startswith('"'):  # encoded as JSON twice
        with suppress(ValueError):
            arguments = json.loads(arguments)
    arguments = {} if is_empty(arguments) else parsed(arguments)
    made = {"type": "function", "function": {"name": name, "arguments": arguments}}
    return made | ({"id": call_id} if call_id else {})


def read_tools(tools: Sequence[Any]) -> list[Any]:
    """Anthropic's and Gemini's descriptions of tools in OpenAI's form, which templates expect. Others are unchanged."""
    made = []
    for tool in tools:
        keys = Keys(tool if isinstance(tool, Mapping) else {})
        declarations = keys.take(("function_declarations", "functiondeclarations"))
        if isinstance(declarations, list) and not keys.left():
            made += [{"type": "function", "function": function} for function in declarations]
        elif keys.find(("input_schema",)):
            function = {"parameters" if key == "input_schema" else key: value for key, value in tool.items()}
            made.append({"type": "function", "function": function})
        else:
            made.append(tool)
    return made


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
    return has_content and plain(first_of(given, _ROLE_KEYS)) in ROLES


def parsed(value: Any) -> Any:
    """The list or table that a string holds as JSON or as a Python literal; otherwise `value`.

    Raises:
        ValueError: it is nested too deeply, or has half of a character.
    """
    if not isinstance(value, str):
        return value
    for parse in (json.loads, ast.literal_eval):
        try:
            found = parse(value)
        except ValueError, TypeError, SyntaxError, RecursionError, MemoryError:
            continue
        if is_too_deep(found):
            raise ValueError(f"has a value that is nested more than {MOST_DEPTH} levels deep")
        if not isinstance(found, list | dict):
            return value
        if "\\u" in value and has_surrogates(json.dumps(found, ensure_ascii=False, skipkeys=True, default=str)):
            raise ValueError("has an escape for half of a character; remove it")
        return found
    return value


def json_list(value: Any, what: str) -> list[Any]:
    """A list that may be stored as a string, or as its only element. Raises `ValueError` otherwise."""
    found = parsed(value)
    if not isinstance(found, list | dict):
        raise ValueError(f"has {what} that cannot be read as a JSON list")
    return found if isinstance(found, list) else [found]
