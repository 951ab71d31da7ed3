"""Decodes an answer while it grows."""

from __future__ import annotations

from collections.abc import Sequence

from shoal.data.tokenizer import Tokenizer

_HELD_TOKENS = 32
"""How many tokens may wait for the rest of a character."""


class Detokenizer:
    """A token's text depends on its neighbours, and may be part of a character.

    Args:
        before: the tokens that the answer continues.
    """

    def __init__(self, tokenizer: Tokenizer, before: Sequence[int]) -> None:
        self._tokenizer = tokenizer
        self._tokens = list(before[-4:])
        self._start = len(tokenizer.decode(self._tokens))
        self._context = 0  # indices of tokens
        self._shown = len(self._tokens)

    def add(self, token: int) -> str:
        """The text that is certain now."""
        if token < self._tokenizer.vocab:  # an embedding may have spare rows
            self._tokens.append(token)
        partial = self._tokenizer.decode(self._tokens[self._context :]).endswith("\N{REPLACEMENT CHARACTER}")
        return "" if partial and len(self._tokens) - self._shown < _HELD_TOKENS else self.rest()

    def rest(self) -> str:
        """The text that has not been returned yet."""
        old, new = (self._tokenizer.decode(self._tokens[self._context : end]) for end in (self._shown, None))
        if len(new) > len(old):
            self._context = self._shown
            self._shown = len(self._tokens)
        return new[len(old) :]

    def whole(self) -> str:
        return self._tokenizer.decode(self._tokens)[self._start :]
