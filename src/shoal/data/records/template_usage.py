"""Gives conversations the job's template variables, and finds those with which the model is trained."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Literal

from pydantic import BaseModel, ConfigDict

from shoal.data.chat.preambles import REASONING
from shoal.data.chat.replies import ParsedReply
from shoal.data.chat.reply_format import THINKING
from shoal.data.chat.template import Template, features_of
from shoal.data.turns import Conversation, is_learned

Variables = Mapping[str, Any] | Literal["auto"] | None
"""``data.variables``. None sets none."""
MOST_COUNTED = 1000
"""Distinct values that are counted. One that most conversations have is among the first of them."""


class TemplateUsage(BaseModel):
    """The template variables of most conversations of a corpus, and the features, such as tools, of any."""

    model_config = ConfigDict(frozen=True)
    variables: dict[str, Any] = {}
    features: list[str] = []


class _UnexpectedReasoning(Exception):
    pass


class UsageCounter:
    """Applies the `defaults` to conversations, and counts what they use."""

    def __init__(self, defaults: Mapping[str, Any], *, allows_reasoning: bool = True) -> None:
        self._defaults = defaults
        self._allows_reasoning = allows_reasoning
        self._counts = Counter[str]()
        self._features = set[str]()
        self._conversations = 0

    def applied(self, conversation: Conversation) -> Conversation:
        self._conversations += 1
        self._features.update(features_of(conversation))
        if any(is_learned(turn) and ParsedReply.of(turn).reasoning for turn in conversation.turns):
            if not self._allows_reasoning:
                raise _UnexpectedReasoning
            self._features.add(REASONING)
        for variable in conversation.variables.items():
            text = json.dumps(variable, default=str)
            if text in self._counts or len(self._counts) < MOST_COUNTED:
                self._counts[text] += 1
        if not self._defaults:
            return conversation
        return replace(conversation, variables={**self._defaults, **conversation.variables})

    def usage(self) -> TemplateUsage:
        if not self._conversations:
            return TemplateUsage()
        usual = dict(json.loads(text) for text, count in self._counts.items() if 2 * count > self._conversations)
        return TemplateUsage(variables={**self._defaults, **usual}, features=sorted(self._features))


def read_with_variables(read: Callable[[UsageCounter], None], variables: Variables, template: Template | None) -> None:
    """Call `read`. With "auto", thinking is off; at the first reasoning, reading starts again with thinking on."""
    if variables != "auto":
        read(UsageCounter(variables or {}))
    elif template is None or not template.can_think:
        read(UsageCounter({}))
    else:
        try:
            read(UsageCounter({THINKING: False}, allows_reasoning=False))
        except _UnexpectedReasoning:
            read(UsageCounter({THINKING: True}))


def template_usage_of(corpus: object) -> TemplateUsage:
    """What `corpus` carries; the usage is optional, and empty by default."""
    try:
        return TemplateUsage.model_validate(getattr(corpus, "template_usage", None))
    except ValueError:
        return TemplateUsage()
