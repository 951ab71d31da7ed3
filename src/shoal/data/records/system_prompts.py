"""Gives conversations the job's system prompt, and finds the one with which the model is trained."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Any

from shoal.data.records.template_usage import (
    UsageCounter,
)
from shoal.data.turns import SYSTEM, Conversation, Turn
from shoal.errors import UserError

MOST_COUNTED = 1000
"""Distinct system prompts that are counted. One that most conversations have is among the first of them."""


class SystemPrompts:
    """The system prompts of a corpus.

    Args:
        default: ``data.system``.
        usage: sees every conversation too, and gives it its template variables.
    """

    def __init__(self, default: str | None, usage: UsageCounter) -> None:
        self._usage = usage
        self._default = default
        self._counts = Counter[str]()
        self._conversations = 0

    def applied(self, conversation: Conversation) -> Conversation:
        """`conversation` with the default, unless it has a system prompt. It is counted."""
        turns = conversation.turns
        if self._default is not None and turns[0]["role"] != SYSTEM:
            turns = [Turn(role=SYSTEM, content=self._default), *turns]
        self._conversations += 1
        text = turns[0]["content"]
        if turns[0]["role"] == SYSTEM and (text in self._counts or len(self._counts) < MOST_COUNTED):
            self._counts[text] += 1
        return self._usage.applied(replace(conversation, turns=turns))

    def to_json(self) -> dict[str, Any]:
        """What a token file records for later prompts. Errors as for `usual`."""
        return {"system": self.usual(), "template_usage": self._usage.usage().model_dump(mode="json")}

    def usual(self) -> str | None:
        """The system prompt of more than half of the conversations, if there is one.

        Raises:
            UserError: there is a default, but no conversation.
        """
        if self._default is not None and not self._conversations:
            hint = "leave it out, or give prompts with answers"
            raise UserError("the data has no conversations that could have it", key="data.system", hint=hint)
        for text, count in self._counts.most_common(1):
            if 2 * count > self._conversations:
                return text
        return None


def system_prompt_of(corpus: object) -> str | None:
    """The usual system prompt that `corpus` carries, if any."""
    text = getattr(corpus, "system", None)
    return text if isinstance(text, str) and text else None
