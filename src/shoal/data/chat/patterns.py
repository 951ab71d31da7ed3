"""Reuses the positions of the answers for conversations with the same roles.

Finding them takes several renderings (`shoal.data.chat.spans`). Most templates only put fixed text around each message,
so that is done once, with stand-ins for the messages. A conversation fits the pattern if filling its messages in gives
its own rendering.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace

from shoal.data.tokenizer import Part
from shoal.data.turns import Conversation

Roles = tuple[tuple[str, bool], ...]
"""The role of each message, and whether it may be learned."""
MOST_TURNS = 64
MOST_PATTERNS = 256
_STAND_IN = "6204815937{:02d}7358"
_STAND_INS = re.compile(r"6204815937(\d\d)7358")
_PLAIN_KEYS = {"role", "content", "learned"}


def roles_of(conversation: Conversation) -> Roles | None:
    """None unless it consists of a few messages that each have a text, and nothing else."""
    turns = conversation.turns
    if conversation.tools or len(turns) > MOST_TURNS:
        return None
    if not all(turn.keys() <= _PLAIN_KEYS and turn["content"] and not turn["content"].isspace() for turn in turns):
        return None
    return tuple((turn["role"], turn.get("learned", True)) for turn in turns)


def with_stand_ins(conversation: Conversation) -> Conversation:
    turns = [turn.copy() for turn in conversation.turns]
    for index, turn in enumerate(turns):
        turn["content"] = _STAND_IN.format(index)
    return replace(conversation, turns=turns)


@dataclass(frozen=True, slots=True)
class Pattern:
    """For each part a format string over the messages, and whether it is learned; and the notes on the rendering."""

    formats: Sequence[Part]
    notes: Sequence[str]

    @classmethod
    def of(cls, parts: Sequence[Part], notes: Sequence[str]) -> Pattern:
        """From the rendering of a conversation `with_stand_ins`."""
        escaped = ((text.replace("{", "{{").replace("}", "}}"), learned) for text, learned in parts)
        return cls([(_STAND_INS.sub(r"{\1}", text), learned) for text, learned in escaped], notes)

    def parts(self, conversation: Conversation, whole: str) -> list[Part] | None:
        """The parts of `whole`, the rendering of `conversation`; None if it does not fit."""
        messages = self.messages(conversation, whole)
        return None if messages is None else self.filled(messages)

    def messages(self, conversation: Conversation, whole: str) -> list[str] | None:
        """The texts of `conversation` as they are in `whole`; None if it does not fit. Templates may trim them."""
        texts = [turn["content"] for turn in conversation.turns]
        for messages in (texts, [text.strip() for text in texts]):
            if "".join(text for text, _ in self.filled(messages)) == whole:
                return messages
        return None

    def filled(self, messages: Sequence[str]) -> list[Part]:
        return [(text.format(*messages), learned) for text, learned in self.formats]
