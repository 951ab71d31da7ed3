"""A Jinja chat template, from a tokenizer or a file, rendered by `transformers` in its sandbox."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

from shoal.data.chat import reasoning_text
from shoal.data.chat.patterns import MOST_PATTERNS, Pattern, Roles, roles_of, with_stand_ins
from shoal.data.chat.preambles import CALLS, REASONING, RESULTS, TOOLS, with_thinking_switch
from shoal.data.chat.replies import LibraryParser, ParsedReply, ReplyParser
from shoal.data.chat.reply_format import THINKING
from shoal.data.chat.sources import renderer, with_fixed_date
from shoal.data.chat.spans import Layout, Span
from shoal.data.chat.template import Template, features_of, inlined
from shoal.data.chat.tool_calls import Tools
from shoal.data.tokenizer import Part, Tokenizer
from shoal.data.turns import ASSISTANT, SYSTEM, TOOL, USER, Conversation, Turn, is_learned

_GENERATION = re.compile(r"\{%[-+]?\s*generation\s*[-+]?%\}")
_PROBE = "7391046285"
_ASKED = Turn(role=USER, content="a")


@dataclass(frozen=True, slots=True, kw_only=True)
class _Dialect:
    """How a template takes its messages: contents as lists of parts, and arguments of tool calls as strings."""

    parts: bool = False
    string_arguments: bool = False


class Jinja(Template):
    """Where a template has ``{% generation %}`` blocks, these are learned; otherwise see `shoal.data.chat.spans`.

    Args:
        sources: by name. "tool_use" is for conversations with tools, and "default" for all others.
    """

    def __init__(self, sources: Mapping[str, str], tokenizer: Tokenizer) -> None:
        self.tokenizer, self.source = tokenizer, sources.get("default") or next(iter(sources.values()))
        both = (self.source, sources.get("tool_use", self.source))
        self._sources = [with_fixed_date(source) for source in both]
        self._special = dict(tokenizer.special)
        self.digest = hashlib.sha256(repr((self._sources, sorted(self._special.items()))).encode()).hexdigest()[:16]
        self._patterns: dict[tuple[Roles, str], Pattern | None] = {}

    def prompt(self, conversation: Conversation) -> str:
        return self._render(self._adapted(conversation, []), opening=True)[0]

    def text(self, conversation: Conversation) -> str:
        return reasoning_text.revealed(self._render(self._prepared(conversation, []))[0])

    def normalised(self, conversation: Conversation) -> Conversation:
        if any(_reasoning_in(conversation)) and self.reply_format.reasoning_closing != reasoning_text.CLOSING:
            return reasoning_text.with_reasoning_fields(conversation)
        return conversation

    def changes(self, conversation: Conversation, text: str) -> list[str]:
        notes = list[str]()
        conversation = self._prepared(conversation, notes)

        def left_out(turns: Sequence[Turn], whole: str, *, opening: bool) -> list[Turn]:
            def render(some: Sequence[Turn], _: bool) -> str:
                return reasoning_text.revealed(self._render(replace(conversation, turns=some), opening=opening)[0])

            return Layout(turns, whole, render, self._control, terminated=True).left_out()

        *earlier, last = conversation.turns
        if missing := left_out(conversation.turns, text, opening=False):
            with suppress(ValueError):  # some templates write the system prompt only into a prompt
                prompt = self._render(replace(conversation, turns=earlier), opening=True)[0]
                unseen = left_out(earlier, prompt, opening=True)
                missing = [turn for turn in missing if turn is last or turn in unseen]
        return [*notes, *map(_left_out, missing), *self._lost_calls(conversation)]

    @cached_property
    def has_own_mask(self) -> bool:
        if _GENERATION.search(self.source) is None:
            return False
        question = Turn(role=USER, content=_PROBE + "1")
        answer = Turn(role=ASSISTANT, content=_PROBE + "2", reasoning_content=_PROBE + "3")
        with suppress(ValueError):
            parts = self._located_parts(Conversation([question, answer], (), {THINKING: True}), [])
            learned, context = ("".join(text for text, mark in parts if mark == wanted) for wanted in (True, False))
            return question["content"] in learned or any(_PROBE + digit in context for digit in "23")
        return False

    @property
    def can_think(self) -> bool:
        return THINKING in self.source or self._thinking_switch is not None

    @property
    def reads_calls(self) -> bool:
        return super().reads_calls or "tool_calls" in self._response_template.get("fields", ())

    def parser(self, prompt: str, tools: Tools | None = ()) -> ReplyParser:
        if self._response_template:
            create = self.tokenizer.transformers.get_response_parser  # type: ignore[attr-defined]
            with suppress(ValueError):  # it is written for another version of transformers
                parser = create(prefix=prompt, tools=list(tools) if tools else None)
                return LibraryParser(parser, super().parser("", tools), reads_calls=tools is not None)
        return super().parser(prompt, tools)

    def exported(self, source: str, system: str | None, variables: Mapping[str, Any], features: Collection[str]) -> str:
        return super().exported(self._switched(with_fixed_date(source), variables), system, variables, features)

    def renders(self, feature: str) -> bool:
        return feature in self._features

    def _probe(self, conversation: Conversation) -> str:
        return self._render(self._adapted(conversation, []), opening=conversation.turns[-1]["role"] != ASSISTANT)[0]

    @cached_property
    def _response_template(self) -> Mapping[str, Any]:
        """The tokenizer's, if this is its own chat template."""
        if self.source not in self.tokenizer.templates.values():
            return {}
        return self.tokenizer.transformers.response_template or {}  # type: ignore[attr-defined]

    @cached_property
    def _thinking_switch(self) -> tuple[str, str] | None:
        """The generation prompt and the text before a plain answer, if they differ in reasoning with thinking off."""

        def rendered(turns: Sequence[Turn], *, opening: bool = False) -> str:
            return self._render(Conversation(turns, (), {THINKING: False}), opening=opening, as_published=True)[0]

        with suppress(ValueError):
            question = rendered([_ASKED])
            texts = rendered([_ASKED], opening=True), rendered(_answered(_PROBE).turns).partition(_PROBE)[0]
            prompt, opening = (text.removeprefix(question) for text in texts)
            differ = prompt != opening and all(text.startswith(question) for text in texts)
            if differ and (THINKING in self.source or self.reply_format.has_reasoning_marker(prompt + opening)):
                return prompt, opening
        return None

    def _switched(self, source: str, variables: Mapping[str, Any]) -> str:
        if variables.get(THINKING, True) or self._thinking_switch is None:
            return source
        return with_thinking_switch(source, *self._thinking_switch)

    def _as_message(self, turn: Turn) -> dict[str, Any]:
        return _message(turn, self._dialect)

    def _parts(self, conversation: Conversation, notes: list[str]) -> list[Part]:
        pattern = self._pattern(conversation)
        if pattern is None or (parts := pattern.parts(conversation, self._render(conversation)[0])) is None:
            return self._located_parts(conversation, notes)
        notes += pattern.notes
        return parts

    def _pattern(self, conversation: Conversation) -> Pattern | None:
        """None if the messages themselves may move the beginning or the end of an answer."""
        roles = roles_of(conversation)
        if roles is None:
            return None
        if any(token in turn["content"] for turn in conversation.turns for token in (*self._control, "</think>")):
            return None
        key = roles, repr(conversation.variables)
        if key not in self._patterns and len(self._patterns) < MOST_PATTERNS:
            self._patterns[key] = None
            notes = list[str]()
            with suppress(ValueError):
                if self._has_fixed_opening(conversation.variables):
                    self._patterns[key] = Pattern.of(self._located_parts(with_stand_ins(conversation), notes), notes)
        return self._patterns.get(key)

    def _has_fixed_opening(self, variables: Mapping[str, Any]) -> bool:
        """Whether the rendering of an answer begins with the whole generation prompt."""
        whole = self._trial(replace(_answered(_PROBE), variables=variables), self._dialect)
        return whole.startswith(self.prompt(Conversation([_ASKED], (), variables)))

    def _located_parts(self, conversation: Conversation, notes: list[str]) -> list[Part]:
        reasoning = _reasoning_in(conversation)
        conversation = self._prepared(conversation, notes)
        turns = conversation.turns
        whole, blocks = self._render(conversation)

        def render(some: Sequence[Turn], opening: bool) -> str:
            return self._render(replace(conversation, turns=some), opening=opening)[0]

        layout = Layout(turns, whole, render, self._control, terminated=self._terminated)
        notes += map(_left_out, layout.left_out())
        if reasoning and reasoning[-1] not in whole:
            notes.append("the chat template leaves out the last answer's reasoning, so it is not learned")
        elif any(text not in whole for text in reasoning):
            notes.append("the chat template leaves out some reasoning")
        notes += self._lost_calls(conversation)
        if blocks and all(turn.get("learned", True) for turn in turns):
            return _cut(whole, blocks)
        spans = [layout.answer(index) for index, turn in enumerate(turns) if is_learned(turn)]
        if blocks:
            spans = _overlapping(blocks, spans)
        elif self._control and not self._terminated:
            notes.append("the chat template ends the answer without a special token, so a model may not learn to stop")
        return _cut(whole, spans)

    def _lost_calls(self, conversation: Conversation) -> list[str]:
        if any(len(turn.get("tool_calls", ())) > 1 for turn in conversation.turns) and not self._renders_further_calls:
            return ["the chat template leaves out all but one tool call of a message; give each its own message"]
        return []

    def _prepared(self, conversation: Conversation, notes: list[str]) -> Conversation:
        """`conversation` so that the template writes all that it can of the last answer."""
        adapted = self._adapted(self.normalised(conversation), notes)
        if any(_reasoning_in(conversation)) and self._removes_last_reasoning:
            return reasoning_text.disguised(adapted)
        return adapted

    def _adapted(self, conversation: Conversation, notes: list[str]) -> Conversation:
        """`conversation` with what this template would drop written as text."""
        lacking = [feature for feature in features_of(conversation) if feature not in self._features]
        if lacking:
            notes.append(f"{', '.join(lacking)} written as text, since the chat template has no place for them")
        return inlined(conversation, lacking)

    @cached_property
    def _dialect(self) -> _Dialect:
        def only_with(trial: Conversation, usual: _Dialect, other: _Dialect) -> bool:
            return _PROBE not in self._trial(trial, usual) and _PROBE in self._trial(trial, other)

        parts = only_with(_answered(_PROBE), _Dialect(), _Dialect(parts=True))
        quoting = _Dialect(parts=parts, string_arguments=True)
        return quoting if only_with(_trials()[CALLS], _Dialect(parts=parts), quoting) else _Dialect(parts=parts)

    @cached_property
    def _features(self) -> set[str]:
        """The features whose text appears when a trial conversation is rendered."""
        found = set[str]()
        for feature, trial in _trials().items():
            if _PROBE in self._trial(inlined(trial, {CALLS} - found - {feature}), self._dialect):
                found.add(feature)
        return found

    @cached_property
    def _removes_last_reasoning(self) -> bool:
        """Whether it cuts reasoning out of an answer's text, and writes no tags of its own."""
        text = self._trial(inlined(_trials()[REASONING], {REASONING}), self._dialect)
        return not self.renders(REASONING) and _PROBE not in text and not self.reply_format.has_reasoning_marker(text)

    @cached_property
    def _renders_further_calls(self) -> bool:
        trial = _trials()[CALLS]
        question, answer = trial.turns
        twice: Turn = {**answer, "tool_calls": 2 * answer.get("tool_calls", [])}
        return self._trial(replace(trial, turns=[question, twice]), self._dialect).count(_PROBE) > 1

    @cached_property
    def _terminated(self) -> bool:
        ending = self._trial(_answered(_PROBE), self._dialect).partition(_PROBE)[2]
        return any(token in ending for token in self._control)

    def _trial(self, conversation: Conversation, dialect: _Dialect) -> str:
        """The rendering, or nothing if the template refuses it."""
        try:
            return self._render(conversation, dialect=dialect)[0]
        except ValueError:
            return ""

    @cached_property
    def _control(self) -> list[str]:
        """The special tokens that the template may write, the longest first."""
        text = "".join(self._sources)
        found = {token for token in self.tokenizer.added if token in text and not token.isspace()}
        return sorted(found | {self._special.get("eos_token", "")} - {""}, key=lambda t: (-len(t), t))

    def _render(
        self,
        conversation: Conversation,
        *,
        opening: bool = False,
        dialect: _Dialect | None = None,
        as_published: bool = False,
    ) -> tuple[str, list[Span]]:
        """The text, and the spans of its ``{% generation %}`` blocks."""
        source = self._sources[bool(conversation.tools)]
        if opening and not as_published:
            source = self._switched(source, conversation.variables)
        render, dialect = renderer(), dialect or self._dialect
        try:
            texts, blocks = render(
                conversations=[[_message(turn, dialect) for turn in conversation.turns]],
                tools=list(conversation.tools) or None,
                chat_template=source,
                return_assistant_tokens_mask=_GENERATION.search(source) is not None,
                add_generation_prompt=opening,
                **{**self._special, **conversation.variables},
            )
        except Exception as error:  # a template may raise anything
            raise ValueError(f"does not fit the chat template ({' '.join(str(error).split())[:200]})") from error
        return texts[0], blocks[0] if blocks else []


def _message(turn: Turn, dialect: _Dialect) -> dict[str, Any]:
    """A turn as a template takes it. Some know reasoning as ``thinking``."""
    message: dict[str, Any] = {key: value for key, value in turn.items() if key != "learned"}
    if "reasoning_content" in turn:
        message["thinking"] = turn["reasoning_content"]
    if dialect.parts:
        message["content"] = [{"type": "text", "text": turn["content"]}]
    if dialect.string_arguments and "tool_calls" in turn:
        message["tool_calls"] = [{**call, "function": _quoted(call["function"])} for call in turn["tool_calls"]]
    return message


def _quoted(function: Mapping[str, Any]) -> dict[str, Any]:
    arguments = function["arguments"]
    text = arguments if isinstance(arguments, str) else json.dumps(arguments, ensure_ascii=False, default=str)
    return {**function, "arguments": text}


def _answered(content: str) -> Conversation:
    return Conversation([_ASKED, Turn(role=ASSISTANT, content=content)])


def _trials() -> dict[str, Conversation]:
    """For each feature, a conversation that has `_PROBE` only there."""
    schema = {"type": "object", "properties": {"x": {"type": "string", "description": "b"}}, "required": ["x"]}

    def tools(name: str) -> list[dict[str, Any]]:
        return [{"type": "function", "function": {"name": name, "description": "c", "parameters": schema}}]

    def call(value: str) -> Turn:
        made = {"type": "function", "function": {"name": "d", "arguments": {"x": value}}, "id": "call00001"}
        return Turn(role=ASSISTANT, content="", tool_calls=[made])

    answer = Turn(role=ASSISTANT, content="e")
    result = Turn(role=TOOL, content=_PROBE, name="d", tool_call_id="call00001")
    return {
        TOOLS: Conversation([_ASKED, answer], tools(_PROBE)),
        CALLS: Conversation([_ASKED, call(_PROBE)], tools("d")),
        RESULTS: Conversation([_ASKED, call("f"), result, answer], tools("d")),
        REASONING: Conversation([_ASKED, Turn(role=ASSISTANT, content="e", reasoning_content=_PROBE)]),
    }


def _reasoning_in(conversation: Conversation) -> list[str]:
    """That of each answer."""
    return [ParsedReply.of(turn).reasoning for turn in conversation.turns if turn["role"] == ASSISTANT]


def _left_out(turn: Turn) -> str:
    is_usual = turn["role"] in (SYSTEM, USER, ASSISTANT, TOOL)
    kind = f"{turn['role']} messages" if is_usual else "messages with other roles"
    return f"the chat template leaves out the text of {kind}"


def _overlapping(blocks: Sequence[Span], spans: Sequence[Span]) -> list[Span]:
    """The `blocks` whose second half overlaps one of `spans`. Both are in order."""
    found, left = list[Span](), list(reversed(spans))
    for start, stop in blocks:
        while left and left[-1][1] <= (start + stop) // 2:
            left.pop()
        if left and left[-1][0] < stop - 1:
            found.append((start, stop))
    return found


def _cut(whole: str, spans: Sequence[Span]) -> list[Part]:
    parts, at = list[Part](), 0
    for start, stop in spans:
        if stop > (start := max(start, at)):
            parts += [(whole[at:start], False), (whole[start:stop], True)]
            at = stop
    parts.append((whole[at:], False))
    return [(reasoning_text.revealed(text), learned) for text, learned in parts]
