"""Finds out how a chat template writes reasoning, answers and tool calls, by rendering messages with stand-ins."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from shoal.data.chat.markers import CALL_ID, TAG, after, atoms, shared_start
from shoal.data.chat.tool_calls import NAME_STAND_IN, ArgumentTags, CallFormat, ToolCall
from shoal.data.turns import ASSISTANT, USER, Conversation, Turn

THINKING = "enable_thinking"
"""The template variable that switches reasoning on and off."""
Render = Callable[[Conversation], str]
"""Ends with the generation prompt unless the last message is an answer. It may raise `ValueError`."""

_QUESTION = "5172839046"
_ANSWER = "8093716425"
_REASONING = "6402851937"
_CALL = ToolCall(NAME_STAND_IN, {"a3071": "v4182", "b5293": "w6304"})
_SCHEMA = {"type": "object", "properties": {name: {"type": "string", "description": "a"} for name in _CALL.arguments}}
_TOOLS = [{"type": "function", "function": {"name": _CALL.name, "description": "b", "parameters": _SCHEMA}}]


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplyFormat:
    """The markers in ``[reasoning_opening REASONING reasoning_closing bridge] answer_opening ANSWER``.

    Args:
        calls: None if the template's notation is not understood.
        call_end: the special token that ends a message with calls, if it is not that of an answer.
    """

    reasoning_opening: str = "<think>"
    reasoning_closing: str = "</think>"
    bridge: str = "\n\n"
    answer_opening: str = ""
    calls: CallFormat | None = None
    call_end: str = ""

    def is_reasoning_after(self, prompt: str) -> bool:
        return prompt.rstrip().endswith(self.reasoning_opening)

    def is_thinking_off_after(self, prompt: str) -> bool:
        return prompt.rstrip().endswith(self.reasoning_closing)

    def has_reasoning_marker(self, text: str) -> bool:
        return self.reasoning_opening in text or self.reasoning_closing in text


def derive_format(render: Render, special: Collection[str]) -> ReplyFormat:
    """The format of the template behind `render`, whose tokenizer has these `special` tokens."""
    before_answer, has_answer, ending = _rendered(render, Turn(role=ASSISTANT, content=_ANSWER)).partition(_ANSWER)
    if not has_answer:
        return ReplyFormat()
    one_call = _rendered(render, _calling([_CALL]))
    header = shared_start(_rendered(render), before_answer, one_call or before_answer)
    markers = _reasoning_markers(render, header)
    if header.rstrip().endswith(markers.reasoning_opening):
        header = header.rpartition(markers.reasoning_opening)[0]

    def body(text: str) -> str:
        """Without the header, and without an empty reasoning block."""
        text = text.removeprefix(header)
        rest = after(markers.reasoning_closing, after(markers.reasoning_opening, text) or text)
        return text if rest is None else rest.lstrip()

    answer_opening = body(before_answer)
    end = next((atom for atom in atoms(ending) if atom in special and not atom.isspace()), "")
    last = "".join(atoms(one_call.rstrip())[-1:])
    call_end = last if end and last in special and end not in body(one_call) else ""

    def calls_text(calls: Sequence[ToolCall]) -> str:
        text = body(_rendered(render, _calling(calls)))
        return text.rsplit(call_end or end, 1)[0] if end else text.removesuffix(ending)

    return replace(
        markers,
        bridge=markers.bridge.removesuffix(answer_opening),
        answer_opening=answer_opening,
        calls=_call_format(calls_text),
        call_end=call_end,
    )


def _rendered(render: Render, *answers: Turn) -> str:
    """What follows the question; nothing if the template refuses."""
    tools = _TOOLS if any("tool_calls" in answer for answer in answers) else ()
    with suppress(ValueError):
        conversation = Conversation([Turn(role=USER, content=_QUESTION), *answers], tools, {THINKING: True})
        return render(conversation).partition(_QUESTION)[2]
    return ""


def _calling(calls: Sequence[ToolCall]) -> Turn:
    functions = [{"name": call.name, "arguments": call.arguments} for call in calls]
    tool_calls = [{"type": "function", "function": function, "id": CALL_ID} for function in functions]
    return Turn(role=ASSISTANT, content="", tool_calls=tool_calls)


def _reasoning_markers(render: Render, header: str) -> ReplyFormat:
    """The usual tags if the template leaves reasoning out."""
    text = _rendered(render, Turn(role=ASSISTANT, content=_ANSWER, reasoning_content=_REASONING))
    before, _, rest = text.partition(_REASONING)
    between, has_answer, _ = rest.partition(_ANSWER)
    if not has_answer or not before.strip() or not between.strip():
        return ReplyFormat()
    opening = before.removeprefix(shared_start(header, before)).strip() or atoms(before.rstrip())[-1]
    closing = tag[0] if (tag := TAG.match(between.lstrip())) else between.strip()
    if opening.endswith(counterpart := closing.replace("/", "")):
        opening = counterpart
    return ReplyFormat(reasoning_opening=opening, reasoning_closing=closing, bridge=between.partition(closing)[2])


def _call_format(text_of: Callable[[Sequence[ToolCall]], str]) -> CallFormat | None:
    """None unless it also reads another call back."""
    opening, _, rest = text_of([_CALL]).partition(_CALL.name)
    notation = _json_notation(opening, rest) or _tagged_notation(opening, rest)
    if notation is None or not opening.strip():
        return None
    first = opening + _CALL.name + rest.removesuffix(notation.closing)
    separator, has_second, _ = text_of([_CALL, _CALL]).partition(first)[2].partition(_CALL.name)
    if has_second:
        notation = replace(notation, separator=separator)
    trial = ToolCall("g", {"a": 1, "b": "c d", "e": [2]})
    return notation if notation.read(text_of([trial]), ())[0] == [trial] else None


def _json_notation(opening: str, rest: str) -> CallFormat | None:
    start = rest.partition(next(iter(_CALL.arguments)))[0].rfind("{")
    with suppress(ValueError):
        arguments, end = json.JSONDecoder().raw_decode(rest, max(start, 0))
        if arguments == _CALL.arguments:
            return CallFormat(opening=opening, middle=rest[:start], separator=None, closing=rest[end:])
    return None


def _tagged_notation(opening: str, rest: str) -> CallFormat | None:
    pieces = re.split("|".join([*_CALL.arguments, *_CALL.arguments.values()]), rest)
    if len(pieces) != 5:
        return None
    before, middle, between, _, ending = pieces
    closing = shared_start(between, ending)
    tags = ArgumentTags(between.removeprefix(closing), middle, closing)
    if not all(marker.strip() for marker in (tags.opening, middle, closing)):
        return None
    return CallFormat(
        opening=opening,
        middle=before.removesuffix(tags.opening),
        separator=None,
        closing=ending.removeprefix(closing),
        tags=tags,
    )
