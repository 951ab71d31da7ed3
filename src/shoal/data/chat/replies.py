"""Divides what a model writes into reasoning, answer and tool calls, while it is written.

A parser returns the parts that have become certain. Joined, they are the same for any division of the text.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from shoal.data.chat.markers import after, certain_length, may_become, pattern
from shoal.data.chat.reply_format import ReplyFormat
from shoal.data.chat.tool_calls import ToolCall, Tools, function_of
from shoal.data.content import REASONING
from shoal.data.turns import ASSISTANT, Turn, parsed


@dataclass(frozen=True, slots=True)
class ParsedReply:
    """A message of the model, or the next part of one."""

    answer: str = ""
    reasoning: str = ""
    tool_calls: tuple[ToolCall, ...] = ()

    @classmethod
    def joined(cls, parts: Iterable[ParsedReply]) -> ParsedReply:
        parts = list(parts)
        return cls(
            "".join(part.answer for part in parts),
            "".join(part.reasoning for part in parts),
            tuple(call for part in parts for call in part.tool_calls),
        )

    @classmethod
    def of(cls, turn: Turn) -> ParsedReply:
        """A record's message, whose text may begin with reasoning in ``<think>`` tags."""
        before, has_reasoning, answer = turn["content"].partition("</think>")
        inline = before.rpartition("<think>")[2] if has_reasoning else ""
        return cls(
            answer.lstrip() if has_reasoning else before,
            (turn.get("reasoning_content") or inline).strip(),
            tuple(map(_tool_call, turn.get("tool_calls", ()))),
        )

    def as_turn(self) -> Turn:
        turn = Turn(role=ASSISTANT, content=self.answer)
        if self.reasoning:
            turn["reasoning_content"] = self.reasoning
        if self.tool_calls:
            functions = [{"name": call.name, "arguments": call.arguments} for call in self.tool_calls]
            turn["tool_calls"] = [{"type": "function", "function": function} for function in functions]
        return turn


class ReplyParser:
    """For a model without a chat template, all of whose text is the answer."""

    def feed(self, text: str) -> ParsedReply:
        """What has become certain with this further `text`."""
        return ParsedReply(text)

    def finish(self) -> ParsedReply:
        """What was held back."""
        return ParsedReply()


class _Section(Enum):
    UNDECIDED = auto()
    REASONING = auto()
    ANSWER = auto()
    CALLS = auto()


class MarkerParser(ReplyParser):
    """Parses by the markers of a template. Reasoning counts only before the answer, and calls are read at the end.

    Args:
        prompt: the text that the reply follows, which may have opened the reasoning.
        tools: None leaves tool calls in the answer.
    """

    def __init__(self, markers: ReplyFormat, prompt: str, tools: Tools | None) -> None:
        self._markers = markers
        self._tools = tools or ()
        self._calls = None if tools is None else markers.calls
        self._section = _Section.REASONING if markers.is_reasoning_after(prompt) else _Section.UNDECIDED
        self._is_thinking_off = markers.is_thinking_off_after(prompt)
        self._follows_marker = self._section is _Section.REASONING or markers.answer_opening.isspace()
        self._held = ""

    def feed(self, text: str) -> ParsedReply:
        self._held += text
        return self._drain(is_last=False)

    def finish(self) -> ParsedReply:
        certain = self._drain(is_last=True)
        rest = self._take(len(self._held))
        if self._section is _Section.REASONING:
            return ParsedReply.joined([certain, ParsedReply(reasoning=rest.rstrip())])
        calls = list[ToolCall]()
        if self._section is _Section.CALLS and self._calls is not None:
            calls, rest = self._calls.read(rest, self._tools)
        return ParsedReply.joined([certain, ParsedReply(rest.rstrip() if calls else rest, tool_calls=tuple(calls))])

    def _drain(self, *, is_last: bool) -> ParsedReply:
        parts = list[ParsedReply]()
        state = None
        while state != (state := (self._section, len(self._held))):
            if self._follows_marker:
                self._held = self._held.lstrip()
            if self._section is _Section.UNDECIDED:
                self._decide(is_last=is_last)
            elif self._section is _Section.REASONING:
                parts.append(ParsedReply(reasoning=self._reasoning(is_last=is_last)))
            elif self._section is _Section.ANSWER:
                parts.append(ParsedReply(self._answer()))
        return ParsedReply.joined(parts)

    def _decide(self, *, is_last: bool) -> None:
        """Enter the section that the held text begins, once that is certain."""
        markers = self._markers
        sections = dict.fromkeys((markers.reasoning_closing, markers.bridge, markers.answer_opening), self._section)
        sections[markers.reasoning_opening] = _Section.REASONING
        if self._calls is not None:
            sections[self._calls.opening] = _Section.CALLS
        for marker in sorted(filter(str.strip, sections), key=len, reverse=True):
            if (rest := after(marker, self._held)) is not None:
                self._section = sections[marker]
                if self._section is not _Section.CALLS:
                    self._held = rest
                    self._follows_marker = True
                return
            if not is_last and may_become(self._held, marker):
                return
        self._section = _Section.ANSWER

    def _reasoning(self, *, is_last: bool) -> str:
        """If the prompt has closed the reasoning, a further block counts only once it is closed too."""
        closing = self._markers.reasoning_closing
        if not self._is_thinking_off or pattern(closing).search(self._held):
            return self._until(closing, _Section.UNDECIDED)
        if is_last:
            self._section = _Section.ANSWER
        return ""

    def _answer(self) -> str:
        if self._calls is None or self._calls.is_bare:
            return self._take(len(self._held))
        return self._until(self._calls.opening, _Section.CALLS)

    def _until(self, marker: str, following: _Section) -> str:
        """The text that is certain to precede `marker`, at which the `following` section begins."""
        if (match := pattern(marker).search(self._held)) is None:
            return self._take(certain_length(self._held, marker))
        self._section = following
        return self._take(len(self._held[: match.start()].rstrip()))

    def _take(self, length: int) -> str:
        text = self._held[:length]
        self._held = self._held[length:]
        if text:
            self._follows_marker = False
        return text


class LibraryParser(ReplyParser):
    """Parses by a tokenizer's ``response_template``. From a part that does not fit it, the text is the answer.

    Args:
        parser: a ``ResponseParser`` of `transformers`.
        inner: for the answer, which holds whatever the chat template has no place for.
        reads_calls: otherwise they stay in the answer.
    """

    def __init__(self, parser: Any, inner: ReplyParser, *, reads_calls: bool) -> None:
        self._parser = parser
        self._inner = inner
        self._reads_calls = reads_calls
        self._unread = ""
        """The text since the last part."""
        self._spaces = dict[bool, str]()
        """The white space at the end of the reasoning (True) and of the answer, once they have begun."""

    def feed(self, text: str) -> ParsedReply:
        return ParsedReply.joined(map(self._step, text))  # an error discards all events of its call

    def finish(self) -> ParsedReply:
        return ParsedReply.joined([self._step(""), self._inner.finish()])

    def _step(self, character: str) -> ParsedReply:
        if self._parser is None:
            return self._inner.feed(character)
        self._unread += character
        try:
            events = self._parser.feed(character) if character else self._parser.finalize()[1]
            return ParsedReply.joined(map(self._part, events))
        except ValueError, LookupError, TypeError, AttributeError, RecursionError:
            self._parser = None
            return self._inner.feed(self._spaces.get(False, "") + self._unread)

    def _part(self, event: Mapping[str, Any]) -> ParsedReply:
        is_closed = event["type"] == "region_close"
        if event["field"] == "tool_calls":
            return self._calls(event["value"]) if is_closed else ParsedReply()
        is_reasoning = event["field"] in REASONING
        if is_closed and is_reasoning:
            self._unread = self._unread[-1:].strip(">]")  # a character of the next part may have closed it
        if not event.get("text"):
            return ParsedReply()
        self._unread = self._unread.partition(event["text"])[2]
        text = self._spaces[is_reasoning] + event["text"] if is_reasoning in self._spaces else event["text"].lstrip()
        if text:
            self._spaces[is_reasoning] = text.removeprefix(text.rstrip())
        return ParsedReply(reasoning=text.rstrip()) if is_reasoning else self._inner.feed(text.rstrip())

    def _calls(self, value: Any) -> ParsedReply:
        if not self._reads_calls:
            raise ValueError("no tools were offered")
        calls = tuple(map(_tool_call, value if isinstance(value, list) else [value]))
        self._unread = self._unread[-1:].strip(">]")
        return ParsedReply(tool_calls=calls)


def _tool_call(call: Mapping[str, Any]) -> ToolCall:
    function = function_of(call)
    return ToolCall(str(function["name"]), parsed(function.get("arguments") or {}))
