"""The place where a prompt ends and its answer begins, as the tokenizer sees it.

Generation tokenises the prompt alone. Followed by the answer, its last characters may give other tokens: a line break
merges with another, or a space with the next word. The answer is then tokenised apart from it.
"""

from __future__ import annotations

import re
from functools import lru_cache

from shoal.data.tokenizer import Tokenizer

REACH = 32
"""Characters on either side that are compared, at most."""
_WORD = re.compile(r"\s*\S*\s?")
_LEADS = ("", "\n", ".", "0")
"""SentencePiece puts a space before a text, so an answer may have to be tokenised after one of these."""


class Seams:
    def __init__(self, tokenizer: Tokenizer) -> None:
        self._tokenizer = tokenizer
        self._keeps_tokens = lru_cache(maxsize=4096)(self._is_prefix)

    def apart(self, prompt: str, answer: str) -> list[int]:
        """The ids with which `answer` continues those of `prompt`. None are needed if the two can be joined."""
        ending = _first_word(prompt[: -REACH - 1 : -1])[::-1]
        if self._keeps_tokens(ending, _first_word(answer[:REACH])):
            return []
        encode = self._tokenizer.encode
        text = self._tokenizer.decode(encode(ending + answer))
        candidates = (encode(lead + answer)[len(encode(lead)) :] for lead in _LEADS)
        return next((ids for ids in candidates if self._tokenizer.decode([*encode(ending), *ids]) == text), [])

    def _is_prefix(self, ending: str, beginning: str) -> bool:
        ids = self._tokenizer.encode(ending)
        return self._tokenizer.encode(ending + beginning)[: len(ids)] == ids


def _first_word(text: str) -> str:
    """With the white space before it, and one character of that after it."""
    match = _WORD.match(text)
    assert match is not None
    return match[0]
