"""Turns a conversation into samples, in which each answer follows the tokens that generation would give it.

Answers share a sample as long as each prompt begins with the previous prompt and its answer. Where a template rewrites
earlier turns, as by dropping their reasoning, another sample begins, which has those turns as context.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from shoal.data.chat.exchanges import Exchange, exchange_at
from shoal.data.chat.formatted import FormattingOnce
from shoal.data.chat.patterns import MOST_PATTERNS, Pattern, Roles, roles_of, with_stand_ins
from shoal.data.chat.reasoning_text import CLOSING
from shoal.data.chat.seams import Seams
from shoal.data.chat.template import Template, check_length
from shoal.data.tokenizer import Part, Tokenizer, encoded
from shoal.data.turns import Conversation, Turn, is_learned

FEW_ANSWERS = 8
"""Each answer takes a rendering of all turns before it. Of more than these, one of each kind is tried first."""
LEAST_HORIZON = 2048
"""All sequence lengths up to this one share a token file."""
_CHARACTERS_PER_TOKEN = 4


@dataclass(frozen=True, slots=True)
class Sample:
    """A text, and the indices of the turns that are learned in it.

    Args:
        continuation: the ids of the last part, if that answer is tokenised apart; see `shoal.data.chat.seams`.
    """

    parts: Sequence[Part]
    answers: Sequence[int] = ()
    continuation: Sequence[int] = ()

    @property
    def joined_parts(self) -> Sequence[Part]:
        """Those that are tokenised together."""
        return self.parts[:-1] if self.continuation else self.parts

    def encoded(self, template: Template) -> tuple[NDArray[Any], NDArray[np.bool_]]:
        """The ids, and the mask of those that are learned."""
        ids, learned = encoded(template.tokenizer, self.joined_parts, template.opening)
        last = np.array(self.continuation, np.int64)
        return np.concatenate([ids, last]), np.concatenate([learned, np.ones(len(last), np.bool_)])


@dataclass(frozen=True, slots=True)
class _Patterns:
    """Of a whole conversation, and of each of its samples with its answers."""

    whole: Pattern
    samples: Sequence[tuple[Pattern, Sequence[int]]]


class _Horizon:
    """Tells of growing prompts when they have more than `limit` tokens, and tokenises few of them."""

    def __init__(self, tokenizer: Tokenizer, limit: int) -> None:
        self._tokenizer = tokenizer
        self._limit = limit
        self._characters = limit

    def is_passed_by(self, prompt: str) -> bool:
        if len(prompt) <= self._characters:
            return False
        count = len(self._tokenizer.encode(prompt))
        self._characters = len(prompt) * self._limit // max(1, count)
        return count > self._limit


def horizon_for(sequence: int) -> int:
    """The `horizon` of a `Splitter` for this ``data.sequence``."""
    return max(sequence, LEAST_HORIZON)


class Splitter:
    """Gives the samples of conversations.

    Args:
        horizon: an answer that begins after so many tokens would be dropped, so only the last gets a sample of its own.
    """

    def __init__(self, formatting: FormattingOnce, horizon: int = LEAST_HORIZON) -> None:
        self._formatting = formatting
        self.template = formatting.template
        self._horizon = horizon
        self._seams = Seams(self.template.tokenizer)
        self._patterns: dict[tuple[Roles, str], _Patterns | None] = {}

    def samples(self, conversation: Conversation, notes: list[str]) -> list[Sample]:
        """Arguments and errors as for `shoal.data.chat.Template.parts`."""
        answers = _answers_in(conversation)
        if self.template.has_own_mask or not answers:
            return [Sample(self._formatting.parts(conversation, notes))]
        if self._formatting.is_formatted(conversation.turns[:-1]):
            texts = [self._as_rendered(conversation, notes)]
        else:
            notes += self._formatting.stray_tokens(conversation)
            texts = self._texts(self.template.normalised(conversation), notes)
        return [sample for text in texts for sample in self._divided_at_seams(text)]

    def _texts(self, conversation: Conversation, notes: list[str]) -> list[Sample]:
        whole = self.template.text(conversation)
        check_length(len(whole))
        patterns = self._patterns_for(conversation)
        if patterns and (len(patterns.samples) == 1 or len(whole) <= _CHARACTERS_PER_TOKEN * self._horizon):
            messages = patterns.whole.messages(conversation, whole)
            if messages is not None:
                notes += patterns.whole.notes
                return [Sample(pattern.filled(messages), answers) for pattern, answers in patterns.samples]
        return self._searched(conversation, whole, notes)

    def _patterns_for(self, conversation: Conversation) -> _Patterns | None:
        """None if the messages themselves may move the beginning or the end of an answer."""
        roles = roles_of(conversation)
        marks = [mark for mark in (CLOSING, self.template.endings.answer) if mark]
        if roles is None or any(mark in turn["content"] for turn in conversation.turns for mark in marks):
            return None
        key = roles, repr(conversation.variables)
        if key not in self._patterns and len(self._patterns) < MOST_PATTERNS:
            self._patterns[key] = None
            with suppress(ValueError):
                self._patterns[key] = self._patterns_of(with_stand_ins(conversation))
        return self._patterns.get(key)

    def _patterns_of(self, stand_in: Conversation) -> _Patterns | None:
        whole = self.template.text(stand_in)
        answers = _answers_in(stand_in)
        notes = list[str]()
        samples = self._searched(stand_in, whole, notes)
        is_complete = [index for sample in samples for index in sample.answers] == answers
        if not is_complete or not all(turn["content"] in whole for turn in stand_in.turns):
            return None
        patterns = [(Pattern.of(sample.parts, ()), sample.answers) for sample in samples]
        return _Patterns(Pattern.of([(whole, False)], notes), patterns)

    def _searched(self, conversation: Conversation, whole: str, notes: list[str]) -> list[Sample]:
        answers = _answers_in(conversation)
        found = self.template.changes(conversation, whole)
        try:
            sample = self._as_rendered(conversation, []) if len(answers) > FEW_ANSWERS else None
            if sample is not None and self._is_exact(sample, conversation, found):
                samples = [sample]
            else:
                samples = [*_merged(self._exchanges(conversation, answers, found))]
        except ValueError:  # the template refuses a beginning of the conversation, which no prompt can then be
            return [self._as_rendered(conversation, notes)]
        notes += found
        return samples

    def _exchanges(
        self, conversation: Conversation, answers: Sequence[int], notes: list[str]
    ) -> Iterator[tuple[int, Exchange]]:
        horizon = _Horizon(self.template.tokenizer, self._horizon)
        for index in answers[:-1]:
            exchange = exchange_at(self.template, conversation, index, notes)
            if horizon.is_passed_by(exchange.prompt):
                break
            yield index, exchange
        yield answers[-1], exchange_at(self.template, conversation, answers[-1], notes)

    def _as_rendered(self, conversation: Conversation, notes: list[str]) -> Sample:
        """The rendering of the whole conversation, whose answers are learned up to their end tokens."""
        answers = _answers_in(conversation)
        rendered = self._formatting.parts(conversation, notes)
        if sum(learned for _, learned in rendered) != len(answers):
            return Sample(rendered)
        turns = (conversation.turns[index] for index in answers)
        parts = list[Part]()
        for text, learned in rendered:
            if learned:
                answer, rest = self.template.endings.cut(text, has_calls="tool_calls" in next(turns))
                parts += [(answer, True), (rest, False)]
            else:
                parts.append((text, False))
        return Sample(parts, answers)

    def _is_exact(self, sample: Sample, conversation: Conversation, notes: list[str]) -> bool:
        """Whether the first answer of each kind, and the last one, are in `sample` as generation has them."""
        if not sample.answers:
            return False
        learned = (number for number, (_, is_answer) in enumerate(sample.parts) if is_answer)
        places = dict(zip(sample.answers, learned, strict=True))
        firsts = {kind_of(conversation.turns, index): index for index in reversed(sample.answers)}
        for index in sorted({*firsts.values(), sample.answers[-1]}):
            exchange = exchange_at(self.template, conversation, index, notes)
            prompt = "".join(text for text, _ in sample.parts[: places[index]])
            if (prompt, sample.parts[places[index]][0]) != (exchange.prompt, exchange.answer):
                return False
        return True

    def _divided_at_seams(self, sample: Sample) -> Iterator[Sample]:
        """An answer that is tokenised apart ends a sample, since later prompts have it joined to its own."""
        horizon = _Horizon(self.template.tokenizer, self._horizon)
        indices = iter(sample.answers)
        parts = list[Part]()
        answers = list[int]()
        is_within = bool(sample.answers)
        before = ""
        for text, learned in sample.parts:
            if learned and sample.answers:
                answers.append(next(indices))
            if learned and is_within and (ids := self._seams.apart(before, text)):
                yield Sample([*parts, (text, True)], answers, ids)
                context = "".join(part for part, _ in parts) + text
                is_within = not horizon.is_passed_by(context)
                parts = [(context, False)]
                answers = []
            else:
                parts.append((text, learned))
            before = text or before
        if answers or not sample.answers:
            yield replace(sample, parts=parts, answers=answers)


def kind_of(turns: Sequence[Turn], index: int) -> tuple[object, ...]:
    """What a template may consider in rendering the answer `index`: its form, and that of the turns around it."""
    around = turns[max(0, index - 1) : index + 2]
    forms = ((turn["role"], *sorted(turn), bool(turn["content"]), CLOSING in turn["content"]) for turn in around)
    return len(turns[index].get("tool_calls", ())) > 1, *forms


def _answers_in(conversation: Conversation) -> list[int]:
    return [index for index, turn in enumerate(conversation.turns) if is_learned(turn)]


def _merged(exchanges: Iterable[tuple[int, Exchange]]) -> Iterator[Sample]:
    parts = list[Part]()
    answers = list[int]()
    text = ""
    rest = ""
    for index, exchange in exchanges:
        if not exchange.prompt.startswith(text):
            yield Sample([*parts, (rest, False)], answers)
            parts = []
            answers = []
            text = ""
        parts += [(exchange.prompt.removeprefix(text), False), (exchange.answer, True)]
        answers.append(index)
        text = exchange.prompt + exchange.answer
        rest = exchange.rest
    yield Sample([*parts, (rest, False)], answers)
