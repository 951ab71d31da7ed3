"""Prepares answers that have their reasoning in ``<think>`` tags, so that a template writes it as its model does."""

from __future__ import annotations

from dataclasses import replace

from shoal.data.chat.replies import ParsedReply
from shoal.data.turns import ASSISTANT, Conversation, Turn

OPENING = "<think>"
CLOSING = "</think>"
_DISGUISED = "<\ue000/think>"


def with_reasoning_fields(conversation: Conversation) -> Conversation:
    """For a template that marks reasoning in another way."""
    return replace(conversation, turns=[_divided(turn) for turn in conversation.turns])


def _divided(turn: Turn) -> Turn:
    if turn["role"] != ASSISTANT or not turn["content"].lstrip().startswith(OPENING):
        return turn
    reply = ParsedReply.of(turn)
    divided: Turn = {**turn, "content": reply.answer}
    if reply.reasoning:
        divided["reasoning_content"] = reply.reasoning
    return divided


def disguised(conversation: Conversation) -> Conversation:
    """For a template that removes reasoning even from the last answer. It will not find the closing tag there."""
    *earlier, last = conversation.turns
    reply = ParsedReply.of(last)
    if last["role"] != ASSISTANT or not reply.reasoning:
        return conversation
    answer: Turn = {**last, "content": f"{OPENING}\n{reply.reasoning}\n{_DISGUISED}\n\n{reply.answer}"}
    return replace(conversation, turns=[*earlier, answer])


def revealed(text: str) -> str:
    """The rendering of a `disguised` conversation with its real tags."""
    return text.replace(_DISGUISED, CLOSING)
