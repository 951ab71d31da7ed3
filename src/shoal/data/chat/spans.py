"""Finds the assistant's turns in the output of a chat template that does not mark them.

An answer begins where the rendering of the turns before it, with the generation prompt, ends. It stops where the
rendering up to and including it ends. Those renderings need not be prefixes of the whole, since templates drop earlier
reasoning and move system prompts. So every message gets an anchor, a unique number appended to its text, and
renderings are compared from their last anchor on. Searching for an answer's own text would fail where the template
reformats it, or where it is as short as "n".
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence

from shoal.data.tokenizer import common_prefix
from shoal.data.turns import ASSISTANT, USER, Turn

Render = Callable[[Sequence[Turn], bool], str]
"""Renders turns, with or without the generation prompt."""
Span = tuple[int, int]

_ANCHOR = "8093716254{:06d}4526"
"""Digits, which pass through case changes, trimming and JSON unchanged."""
_ANCHORS = re.compile(r"8093716254(\d{6})4526")
_CALL = 1
"""Turn k has the anchor 2k in its content, and 2k + 1 in the name of its last tool call."""


class Layout:
    """The positions of `turns` in `whole`, their rendering.

    Args:
        control: the special tokens that the template writes.
        terminated: it ends an answer with one of them. Otherwise the token that opens the next turn ends the answer.
    """

    def __init__(
        self, turns: Sequence[Turn], whole: str, render: Render, control: Sequence[str], *, terminated: bool
    ) -> None:
        self._turns, self._whole, self._render, self._control = turns, whole, render, control
        self._terminated = terminated
        self._anchored = [_anchored(turn, index) for index, turn in enumerate(turns)]
        text, self._anchors = _without_anchors(render(self._anchored, False))
        self._exact = text == whole
        if not self._exact:  # the template computes with the text, so compare from the start
            self._anchored, self._anchors = list(turns), {}
        self._users = [0]
        """For each turn, the last user turn before it."""
        for index, turn in enumerate(turns):
            self._users.append(index if turn["role"] == USER else self._users[-1])

    def left_out(self) -> list[Turn]:
        """The turns whose content the template does not write."""
        turns = enumerate(self._turns if self._exact else ())
        return [turn for index, turn in turns if turn["content"].strip() and 2 * index not in self._anchors]

    def answer(self, index: int) -> Span:
        """The text that a model generates as the turn `index`, with its terminator."""
        start = self._token_start(self._end_of(index, index, opening=True) if index else self._first_start())
        if index == len(self._turns) - 1:
            return start, len(self._whole)
        stop = self._token_start(self._end_of(index + 1, index, opening=False))
        anchor = self._anchors.get(2 * index + _CALL, self._anchors.get(2 * index, start))
        if not (self._terminated and any(token in self._whole[anchor:stop] for token in self._control)):
            # Some templates have another terminator for the last answer than for earlier ones.
            stop += max((len(token) for token in self._control if self._whole.startswith(token, stop)), default=0)
        return start, max(start, stop)

    def _first_start(self) -> int:
        """The start of an answer that opens the conversation: where it differs from another one."""
        other = self._render([Turn(role=ASSISTANT, content=_ANCHOR.format(0))], False)
        return common_prefix(self._whole, other)

    def _end_of(self, count: int, index: int, *, opening: bool) -> int:
        """Where the rendering of the first `count` turns ends in the whole. `index` is the answer in question."""
        text, anchors = _without_anchors(self._render(self._recent(count, index), opening))
        if shared := anchors.keys() & self._anchors.keys():
            last = max(shared, key=lambda anchor: (anchor // 2, anchors[anchor]))
            at, tail = self._anchors[last], text[anchors[last] :]
            return at + common_prefix(self._whole[at : at + len(tail)], tail)
        return common_prefix(self._whole, self._render(self._turns[:count], opening))

    def _recent(self, count: int, index: int) -> list[Turn]:
        """Of the first `count` turns, the last user turn and the last exchange, so that time is linear in the turns."""
        if not self._exact:
            return self._anchored[:count]
        user = self._users[index]
        before = next((k for k in range(index - 1, user, -1) if self._turns[k]["role"] == ASSISTANT), user + 1)
        return [self._anchored[user], *self._anchored[before:count]]

    def _token_start(self, at: int) -> int:
        """`at`, or the start of the control token that it lies inside."""
        for token in self._control:
            if (found := self._whole.find(token, max(0, at - len(token) + 1), at + len(token) - 1)) >= 0:
                return found
        return at


def with_anchor(turn: Turn, anchor: str) -> Turn:
    """`turn` with `anchor` at the end of its text."""
    text = turn["content"]
    cut = len(text.rstrip().removesuffix("</tool_response>"))  # templates recognise a tool's result by this ending
    return {**turn, "content": text[:cut] + anchor + text[cut:]}


def _anchored(turn: Turn, index: int) -> Turn:
    made = with_anchor(turn, _ANCHOR.format(2 * index)) if turn["content"].strip() else turn.copy()
    if calls := turn.get("tool_calls"):
        function = calls[-1]["function"]
        named = {**function, "name": function["name"] + _ANCHOR.format(2 * index + _CALL)}
        made["tool_calls"] = [*calls[:-1], {**calls[-1], "function": named}]
    return made


def _without_anchors(text: str) -> tuple[str, dict[int, int]]:
    """The text without its anchors, and the first position of each in that text."""
    pieces, anchors, at = _ANCHORS.split(text), dict[int, int](), 0
    for piece, number in zip(pieces[::2], pieces[1::2], strict=False):
        at += len(piece)
        anchors.setdefault(int(number), at)
    return "".join(pieces[::2]), anchors
