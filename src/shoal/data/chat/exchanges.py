"""One answer of a conversation as a model would write it: after the prompt that generation gives it.

The answer is rendered as the last message, since templates shorten earlier ones. That rendering usually begins with the
prompt. Otherwise the two are compared from the end of the previous message on.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from shoal.data.chat.markers import TAG, after, shared_start
from shoal.data.chat.replies import ParsedReply
from shoal.data.chat.reply_format import ReplyFormat
from shoal.data.chat.spans import with_anchor
from shoal.data.chat.template import Template
from shoal.data.turns import Conversation

_ANCHOR = "80937162544526"


@dataclass(frozen=True, slots=True, kw_only=True)
class Exchange:
    """The `answer` includes its end token. `rest` is what the template writes after that."""

    prompt: str
    answer: str
    rest: str


def exchange_at(template: Template, conversation: Conversation, index: int, notes: list[str]) -> Exchange:
    """That of the turn `index`. Raises `ValueError` if the template does not accept the turns up to it."""
    turn = conversation.turns[index]
    if index:
        prompt, text = _asked(template, replace(conversation, turns=conversation.turns[: index + 1]), notes)
    else:  # no prompt asks for a greeting
        parts = template.parts(replace(conversation, turns=[turn]))
        start = next((number for number, (_, is_learned) in enumerate(parts) if is_learned), len(parts))
        prompt, text = ("".join(text for text, _ in some) for some in (parts[:start], parts[start:]))
    answer, rest = template.endings.cut(text, has_calls="tool_calls" in turn)
    return Exchange(prompt=prompt, answer=answer, rest=rest)


def _asked(template: Template, conversation: Conversation, notes: list[str]) -> tuple[str, str]:
    """The prompt for the last turn, and the text of that turn."""
    *earlier, turn = conversation.turns
    prompt = template.prompt(replace(conversation, turns=earlier))
    reply = ParsedReply.of(turn)
    if reply.reasoning and template.reply_format.is_thinking_off_after(prompt):
        notes.append("thinking is off in the prompt, so an answer's reasoning is not learned")
        reply = replace(reply, reasoning="")
        turn = turn.copy()
        turn["content"] = reply.answer
        turn.pop("reasoning_content", None)
        conversation = replace(conversation, turns=[*earlier, turn])
    whole = template.text(conversation)
    if whole.startswith(prompt):
        text = whole.removeprefix(prompt)
    else:
        text = _fitted(*_last_pieces(template, conversation, prompt, whole), template.reply_format)
    if reply.reasoning not in text:
        notes.append("the chat template leaves out an answer's reasoning, so it is not learned")
    return prompt, text


def _last_pieces(template: Template, conversation: Conversation, prompt: str, whole: str) -> tuple[str, str]:
    """What follows the text of the last turn but one in `prompt` and in `whole`; all of both if that is not found."""
    *earlier, previous, turn = conversation.turns
    asked = [*earlier, with_anchor(previous, _ANCHOR)]
    opening = template.prompt(replace(conversation, turns=asked)).rpartition(_ANCHOR)[2]
    text = template.text(replace(conversation, turns=[*asked, turn])).rpartition(_ANCHOR)[2]
    return (opening, text) if prompt.endswith(opening) and whole.endswith(text) else (prompt, whole)


def _fitted(opening: str, text: str, markers: ReplyFormat) -> str:
    """The answer in `text`, as it continues the `opening` of a prompt. Only one of them may have a reasoning block."""
    answer = _after_header(opening, text, markers)
    if opening[-1:].isspace():
        answer = answer.lstrip()
    is_closed = markers.is_thinking_off_after(opening)
    if not is_closed and not markers.is_reasoning_after(opening):
        return answer
    if (inside := after(markers.reasoning_opening, answer)) is not None:
        answer = inside.lstrip()
    if is_closed:
        return (after(markers.reasoning_closing, answer) or answer).lstrip()
    return answer if markers.reasoning_closing in answer else markers.reasoning_closing + markers.bridge + answer


def _after_header(opening: str, text: str, markers: ReplyFormat) -> str:
    """`text` without what `opening` has too. A prompt may add to the last message, so they meet again at a tag."""
    shared = shared_start(opening, text)
    opening = opening.removeprefix(shared)
    text = text.removeprefix(shared)
    tag = TAG.search(opening)
    if tag is None or tag[0] not in text or tag[0] in markers.reasoning_opening + markers.reasoning_closing:
        return text
    return _after_header(opening[tag.end() :], text.partition(tag[0])[2], markers)
