"""Checks on some of the user's records that a model learns each answer as it will be asked for it.

The ids of a sample are compared with those that generation gives the same turns, and its answers go through the parser
that reads a model's replies.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import takewhile

from shoal.data.chat.formatted import FormattingOnce
from shoal.data.chat.replies import ParsedReply
from shoal.data.chat.samples import LEAST_HORIZON, Sample, Splitter, kind_of
from shoal.data.chat.template import Template
from shoal.data.tokenizer import encoded
from shoal.data.turns import ASSISTANT, Conversation

FIRST = 16
"""These answers are checked, then `EACH_KIND` of each further kind, and those whose number is a power of two."""
EACH_KIND = 2
MOST_KINDS = 64
MOST_CHARACTERS = 1 << 20
"""Of all samples that are checked."""

OTHER_PROMPT = "an answer is learned after other tokens than generation gives it"
NO_END = "an answer does not end with a token at which generation stops"
EARLY_END = "an answer has a token at which generation stops before its end"
OTHER_TEXT = "an answer would be read back with another text than the record's"
OTHER_CALLS = "tool calls would not be read back as the record has them"
_NOTE = "in a spot check, {}; correct the record, or name another data.template"


class CheckedSplitter(Splitter):
    """Sees the conversations of a corpus, and notes what is wrong with the samples of a few."""

    def __init__(self, formatting: FormattingOnce, horizon: int = LEAST_HORIZON) -> None:
        super().__init__(formatting, horizon)
        self._answers = 0
        self._kinds = Counter[object]()
        self._characters = 0

    def samples(self, conversation: Conversation, notes: list[str]) -> list[Sample]:
        samples = super().samples(conversation, notes)
        for sample in samples:
            for index in sample.answers:
                if self._characters < MOST_CHARACTERS and self._is_chosen(conversation, index):
                    self._characters += sum(len(text) for text, _ in sample.parts)
                    notes += map(_NOTE.format, problems_with(self._formatting, conversation, sample, index))
        return samples

    def _is_chosen(self, conversation: Conversation, index: int) -> bool:
        self._answers += 1
        kind = kind_of(conversation.turns, index)
        is_new = self._kinds[kind] < EACH_KIND and (kind in self._kinds or len(self._kinds) < MOST_KINDS)
        if is_new:
            self._kinds[kind] += 1
        return is_new or self._answers <= FIRST or self._answers.bit_count() == 1


def problems_with(formatting: FormattingOnce, conversation: Conversation, sample: Sample, index: int) -> Iterator[str]:
    """Those of the answer in the turn `index`, which `sample` learns."""
    template = formatting.template
    turns = template.normalised(conversation).turns
    try:
        text = formatting.prompt(replace(conversation, turns=turns[:index])) if index else ""
    except ValueError:
        text = ""
    if not text:  # generation cannot ask for it
        return
    prompt = encoded(template.tokenizer, [(text, False)], template.opening)[0].tolist()
    ids, learned = (row.tolist() for row in sample.encoded(template))
    start = len(prompt)
    learns_prompt = any(learned[start - 1 : start]) and prompt[-1] not in template.end_ids
    if ids[:start] != prompt or not any(learned[start : start + 1]) or learns_prompt:
        yield OTHER_PROMPT
        return
    answer = [token for token, _ in takewhile(lambda each: each[1], zip(ids[start:], learned[start:], strict=True))]
    generated = [*takewhile(lambda token: token not in template.end_ids, answer)]
    is_continued = any(turn["role"] == ASSISTANT for turn in turns[index + 1 : index + 2])
    if len(generated) == len(answer):
        yield NO_END
    elif len(generated) < len(answer) - 1 and not is_continued:
        yield EARLY_END
    else:
        yield from _differences(template, conversation, index, prompt, generated)


def _differences(
    template: Template, conversation: Conversation, index: int, prompt: Sequence[int], generated: Sequence[int]
) -> Iterator[str]:
    """White space does not count, and neither does what the tokenizer normalises."""
    tokenizer = template.tokenizer
    expected = ParsedReply.of(conversation.turns[index])
    parser = template.parser(tokenizer.decode(prompt), conversation.tools if expected.tool_calls else None)
    reply = ParsedReply.joined([parser.feed(tokenizer.decode(generated)), parser.finish()])

    def plain(text: str) -> str:
        return "".join(tokenizer.decode(tokenizer.encode(text)).split())

    if plain(_calls_text(reply)) != plain(_calls_text(expected)):
        yield OTHER_CALLS
    elif plain(reply.answer) != plain(expected.answer.rstrip().removesuffix(template.endings.answer)):
        yield OTHER_TEXT


def _calls_text(reply: ParsedReply) -> str:
    calls = [(call.name, call.arguments) for call in reply.tool_calls]
    plain = json.loads(json.dumps(calls, default=str))  # keys of several types cannot be sorted
    return json.dumps(plain, ensure_ascii=False, sort_keys=True)
