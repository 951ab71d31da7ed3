"""The interface of chat templates, and the text that stands in for what a template cannot render."""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping
from dataclasses import replace
from functools import cached_property
from itertools import chain
from typing import Any

import numpy as np
from numpy.typing import NDArray

from shoal.data.chat import preambles
from shoal.data.chat.endings import Endings, derive_endings
from shoal.data.chat.preambles import CALLS, REASONING, RESULTS, TOOLS
from shoal.data.chat.replies import MarkerParser, ReplyParser
from shoal.data.chat.reply_format import ReplyFormat, derive_format
from shoal.data.chat.tool_calls import Tools
from shoal.data.tokenizer import Part, Tokenizer, encoded
from shoal.data.turns import ASSISTANT, SYSTEM, TOOL, USER, Conversation, Turn

MOST_CHARACTERS = 1 << 22
"""Length of a rendered conversation. It is tokenised at once, which takes about 100 bytes of memory per character."""


class Template(ABC):
    """A chat template for `tokenizer`.

    `digest` identifies it. `source` is its Jinja source, as a tokenizer stores it. `opening` are ids that precede its
    text. Methods raise `ValueError` if the template does not accept a conversation; the text continues a sentence that
    begins with the record.
    """

    tokenizer: Tokenizer
    digest: str
    source: str
    opening: tuple[int, ...] = ()

    def parts(self, conversation: Conversation, notes: list[str] | None = None) -> list[Part]:
        """The text of `conversation`. The answers and their terminators are learned.

        Args:
            notes: receives a description of anything that the template changes or leaves out.
        """
        parts = self._parts(conversation, [] if notes is None else notes)
        check_length(sum(len(text) for text, _ in parts))
        return parts

    def text(self, conversation: Conversation) -> str:
        """The text of its `parts`."""
        return "".join(text for text, _ in self._parts(conversation, []))

    def normalised(self, conversation: Conversation) -> Conversation:
        """`conversation` with its answers as `parser` would have returned them."""
        return conversation

    def changes(self, conversation: Conversation, text: str) -> list[str]:
        """Descriptions of what it changes or leaves out in `text`, that of `conversation`, other than reasoning."""
        return []

    @cached_property
    def has_own_mask(self) -> bool:
        """Whether it marks other text as learned than the whole answers."""
        return False

    def encode(
        self, conversation: Conversation, *, generation_prompt: bool = False
    ) -> tuple[NDArray[Any], NDArray[np.bool_]]:
        """The token ids of `conversation`, and the mask of those that are learned.

        Args:
            generation_prompt: end with the opening of the assistant's next turn. Nothing is then learned.
        """
        parts = [(self.prompt(conversation), False)] if generation_prompt else self.parts(conversation)
        return encoded(self.tokenizer, parts, self.opening)

    @cached_property
    def reply_format(self) -> ReplyFormat:
        return derive_format(self._probe, {*self.tokenizer.added})

    @cached_property
    def endings(self) -> Endings:
        tokenizer = self.tokenizer
        end_of_text = tokenizer.decode(tokenizer.end)
        return derive_endings(
            self._probe, tokenizer.added, call_end=self.reply_format.call_end, end_of_text=end_of_text
        )

    @cached_property
    def end_ids(self) -> tuple[int, ...]:
        """The ids at which generation stops; first the one that ends an answer."""
        ends = (self.tokenizer.encode(token)[-1:] for token in (self.endings.answer, self.endings.call))
        return tuple(dict.fromkeys(chain(*ends, self.tokenizer.end)))

    @property
    def can_think(self) -> bool:
        """Whether the variable ``enable_thinking`` has an effect."""
        return False

    @property
    def reads_calls(self) -> bool:
        """Whether its `parser` understands the tool calls that it writes."""
        return self.reply_format.calls is not None

    def parser(self, prompt: str, tools: Tools | None = ()) -> ReplyParser:
        """For the reply to the rendered `prompt`. With `tools` None, calls stay in the answer."""
        return MarkerParser(self.reply_format, prompt, tools)

    def exported(self, source: str, system: str | None, variables: Mapping[str, Any], features: Collection[str]) -> str:
        """One of its Jinja sources, with these defaults, and with text for those `features` that it cannot render."""
        preamble = preambles.default_variables(variables)
        if system is not None:
            preamble += self.defaulting_to(system)
        if TOOLS in features or CALLS in features:
            features = {*features, TOOLS, CALLS, RESULTS}
        return preamble + preambles.inlining([feature for feature in features if not self.renders(feature)]) + source

    def defaulting_to(self, system: str) -> str:
        """Jinja source to put before `source`, so that a conversation without a system prompt gets `system`."""
        return preambles.default_system(self._as_message(Turn(role=SYSTEM, content=system)))

    def renders(self, feature: str) -> bool:
        """Whether it has a place of its own for `feature`."""
        return feature == RESULTS

    def _probe(self, conversation: Conversation) -> str:
        """See `shoal.data.chat.reply_format.Render`."""
        if conversation.turns[-1]["role"] != ASSISTANT:
            return self.prompt(conversation)
        return self.text(conversation)

    def _as_message(self, turn: Turn) -> dict[str, Any]:
        return dict(turn)

    @abstractmethod
    def prompt(self, conversation: Conversation) -> str:
        """The text of `conversation`, followed by the opening of the assistant's next turn."""

    @abstractmethod
    def _parts(self, conversation: Conversation, notes: list[str]) -> list[Part]: ...


def check_length(length: int) -> None:
    """Raise `ValueError` if a conversation of so many characters is too long."""
    if length > MOST_CHARACTERS:
        raise ValueError(f"is a conversation of {length:,} characters, and the limit is {MOST_CHARACTERS:,}")


def features_of(conversation: Conversation) -> list[str]:
    """The features that `conversation` uses."""
    turns = conversation.turns
    used = {
        TOOLS: bool(conversation.tools),
        CALLS: any("tool_calls" in turn for turn in turns),
        RESULTS: any(turn["role"] == TOOL for turn in turns),
        REASONING: any("reasoning_content" in turn for turn in turns),
    }
    return [feature for feature, is_used in used.items() if is_used]


def inlined(conversation: Conversation, features: Collection[str]) -> Conversation:
    """`conversation` with these features written into the messages' text, in the tags that many open models use."""
    if not features:
        return conversation
    turns = list[Turn]()
    for given in conversation.turns:
        turn = given.copy()
        if REASONING in features and (reasoning := turn.pop("reasoning_content", None)):
            turn["content"] = f"<think>\n{reasoning.strip()}\n</think>\n\n{turn['content']}"
        if CALLS in features and (calls := turn.pop("tool_calls", None)):
            tagged = [_tagged("tool_call", _json(call["function"])) for call in calls]
            turn["content"] = "\n".join(filter(None, [turn["content"], *tagged]))
        if RESULTS in features and turn["role"] == TOOL:
            turn = Turn(role=USER, content=_tagged("tool_response", turn["content"]))
            if turns and turns[-1]["role"] == USER:  # roles must often alternate
                turn["content"] = f"{turns.pop()['content']}\n{turn['content']}"
        turns.append(turn)
    if TOOLS not in features or not conversation.tools:
        return replace(conversation, turns=turns)
    listed = _tagged("tools", "\n".join(map(_json, conversation.tools)))
    if turns and turns[0]["role"] in (SYSTEM, USER):
        texts = (turns[0]["content"], listed) if turns[0]["role"] == SYSTEM else (listed, turns[0]["content"])
        turns[0]["content"] = "\n\n".join(texts)
    else:
        turns.insert(0, Turn(role=USER, content=listed))
    return replace(conversation, turns=turns, tools=())


def _tagged(tag: str, text: str) -> str:
    return f"<{tag}>\n{text}\n</{tag}>"


def _json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, default=str)
