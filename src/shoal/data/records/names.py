"""The names that public datasets give their fields. They are compared in their `plain` form."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import lru_cache

from shoal.data.content import plain, words_in

CONVERSATIONS = ("messages", "conversations", "conversation")
TEXTS = ("text", "content")
PROMPTS = ("prompt", "instruction", "question", "query", "problem", "input")
ANSWERS = ("completion", "response", "output", "answer", "solution", "target")
CONTEXTS = ("context", "passage", "input")
SYSTEMS = ("system", "system_prompt", "system_instruction", "systeminstruction")
CHOICES = ("choices", "options")
CHOSEN = "chosen"
REJECTED = "rejected"

_REJECTED_WORDS = {"rejected", "dispreferred", "unpreferred", "nonpreferred", "non", "loser"}
_CHOSEN_WORDS = {"chosen", "preferred", "accepted", "winner"}
_ANSWER_WORDS = {*ANSWERS, *CONVERSATIONS, "text", "reply", "summary"}


def side_of(name: str) -> str | None:
    """`CHOSEN` or `REJECTED`, if the name says that its field is that side of a preference pair."""
    words = words_in(name)
    if "preferred" not in words:
        words.discard("non")
    if words & _REJECTED_WORDS:
        return REJECTED
    return CHOSEN if words & _CHOSEN_WORDS else None


@lru_cache(maxsize=256)
def preference_pair(names: tuple[str, ...]) -> tuple[str, str] | None:
    """The fields of the chosen and of the rejected answer among `names`, without the likes of ``chosen_rating``."""
    answers = [name for name in names if words_in(name) <= _ANSWER_WORDS | _CHOSEN_WORDS | _REJECTED_WORDS]
    chosen = _only_answer(answers, CHOSEN)
    rejected = _only_answer(answers, REJECTED)
    return None if chosen is None or rejected is None else (chosen, rejected)


def _only_answer(names: Iterable[str], side: str) -> str | None:
    candidates = [name for name in names if side_of(name) == side]
    candidates = [name for name in candidates if plain(name) == side] or candidates
    return candidates[0] if len(candidates) == 1 else None


def is_preference(fields: Sequence[str]) -> bool:
    """Whether ``data.fields`` ends with a chosen and a rejected answer."""
    sides = [side_of(name) for name in fields[-2:]]
    if {*sides} == {CHOSEN, REJECTED}:
        return True
    return len(fields) > 2 and sides == [None, REJECTED]
