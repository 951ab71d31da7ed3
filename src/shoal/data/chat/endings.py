"""The tokens that end an answer. They are the last that a model learns of it, and generation stops at them."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass

from shoal.data.chat.markers import CALL_ID
from shoal.data.chat.reply_format import Render
from shoal.data.turns import ASSISTANT, TOOL, USER, Conversation, Turn

_PROBE = "7391046285"
_QUESTION = Turn(role=USER, content="a")
_ANSWER = Turn(role=ASSISTANT, content=_PROBE)
_FUNCTION = {"name": "f", "arguments": {"x": _PROBE}}
_CALL = Turn(role=ASSISTANT, content="", tool_calls=[{"type": "function", "function": _FUNCTION, "id": CALL_ID}])
_RESULT = Turn(role=TOOL, content="b", name="f", tool_call_id=CALL_ID)


@dataclass(frozen=True, slots=True, kw_only=True)
class Endings:
    """The end tokens of an `answer` and of a message with tool calls. They are empty if the tokenizer has none.

    Args:
        is_written: the template writes them after a last message. Otherwise they are added, after `space`, in the
            place of `closing`, which it writes instead.
    """

    answer: str
    call: str
    is_written: bool = True
    closing: str = ""
    space: str = ""

    def cut(self, text: str, *, has_calls: bool) -> tuple[str, str]:
        """The `text` of an answer up to its end token, and what the template writes after that."""
        tokens = (self.call, self.answer) if has_calls else (self.answer,)
        for token in filter(None, tokens):
            before, found, rest = text.rpartition(token)
            if found and (self.is_written or not rest.strip()):
                return before + found, rest
        if not tokens[0]:
            return text, ""
        return text.removesuffix(self.closing) + self.space + tokens[0], ""


def derive_endings(render: Render, special: Collection[str], *, call_end: str, end_of_text: str) -> Endings:
    """If a template writes no token after an answer, the one that opens the next turn ends it, or else `end_of_text`.

    Args:
        special: the tokens that are never split.
        call_end: as in `shoal.data.chat.reply_format.ReplyFormat`.
    """
    tokens = [token for token in (*special, end_of_text) if token and not token.isspace()]

    def after(*turns: Turn) -> str:
        with suppress(ValueError):
            return render(Conversation([_QUESTION, *turns])).partition(_PROBE)[2]
        return ""

    def first(text: str, is_there: Callable[[str], bool]) -> str:
        return min(filter(is_there, tokens), key=lambda token: (text.index(token), -len(token)), default="")

    closing = after(_ANSWER)
    if end := first(closing, closing.__contains__):
        return Endings(answer=end, call=call_end or end)
    following = after(_ANSWER, _QUESTION)
    if not (end := first(following, following.lstrip().startswith)):
        return Endings(answer=end_of_text, call=end_of_text, is_written=False, closing=closing)
    result = after(_CALL, _RESULT).removeprefix(after(_CALL).rstrip())
    call = first(result, result.lstrip().startswith) or end
    return Endings(answer=end, call=call, is_written=False, closing=closing, space=following.partition(end)[0])
