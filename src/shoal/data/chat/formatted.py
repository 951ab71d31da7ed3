"""Prompts to which the chat template has been applied already, as in datasets that were prepared for other trainers."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property

from shoal.data.chat.jinja import Jinja
from shoal.data.chat.template import Template
from shoal.data.tokenizer import Part
from shoal.data.turns import ASSISTANT, USER, Conversation, Turn

_QUESTION = "5172839046"
_ANSWER = "8093716"


class Frame:
    """The text that `template` writes around one answer.

    Attributes:
        opening: from the end of the question to the answer.
        closing: what is learned after the answer.
        end_token: the first special token in `closing`; empty if it has none.
        tokens: the special tokens in all that the template writes around a question and its answer.
    """

    def __init__(self, template: Template) -> None:
        question = Turn(role=USER, content=_QUESTION)
        try:
            prompt = template.prompt(Conversation([question]))
            parts = template.parts(Conversation([question, Turn(role=ASSISTANT, content=_ANSWER)]))
        except ValueError:
            prompt = ""
            parts = []
        self.opening = prompt.partition(_QUESTION)[2]
        self.closing = "".join(text for text, is_learned in parts if is_learned).partition(_ANSWER)[2]
        self.tokens = [
            token for token in template.tokenizer.added if not token.isspace() and token in prompt + self.closing
        ]
        closing_tokens = [token for token in self.tokens if token in self.closing]
        self.end_token = min(closing_tokens, key=lambda token: (self.closing.index(token), -len(token)), default="")


class FormattingOnce:
    """Renders conversations with `template`, except those that it has rendered already."""

    def __init__(self, template: Template) -> None:
        self.template = template
        self.opening = template.opening

    def parts(self, conversation: Conversation, notes: list[str] | None = None) -> list[Part]:
        """As `Template.parts`."""
        notes = [] if notes is None else notes
        frame = self._frame
        if frame is None:
            return self.template.parts(conversation, notes)
        *prompt, answer = conversation.turns
        if self.is_formatted(prompt) and answer["role"] == ASSISTANT:
            notes.append("the prompt has the chat template already, so it is not applied again")
            is_closed = answer["content"].rstrip().endswith(frame.end_token)
            return [(prompt[0]["content"], False), (answer["content"] + ("" if is_closed else frame.closing), True)]
        notes += self.stray_tokens(conversation)
        return self.template.parts(conversation, notes)

    def stray_tokens(self, conversation: Conversation) -> list[str]:
        """A note if messages that are not formatted have the template's end token."""
        frame = self._frame
        if frame is None or not any(frame.end_token in turn["content"] for turn in conversation.turns):
            return []
        return [f'a message has "{frame.end_token}" in its text, which the chat template writes by itself']

    def prompt(self, conversation: Conversation) -> str:
        """As `Template.prompt`."""
        if self.is_formatted(conversation.turns):
            return conversation.turns[0]["content"]
        return self.template.prompt(conversation)

    @cached_property
    def _frame(self) -> Frame | None:
        """None if the template's text cannot be told from that of a message."""
        if not isinstance(self.template, Jinja):
            return None
        frame = Frame(self.template)
        is_marked = any(token in frame.opening for token in frame.tokens)
        return frame if is_marked and frame.end_token else None

    def is_formatted(self, prompt: Sequence[Turn]) -> bool:
        if self._frame is None or len(prompt) != 1 or prompt[0]["role"] != USER:
            return False
        return prompt[0]["content"].rstrip().endswith(self._frame.opening.strip())
