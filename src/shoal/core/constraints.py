"""Constrained decoding with llguidance: the tokens that a grammar allows next."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cached_property, lru_cache, partial
from typing import Any

import torch
from torch import Tensor

from shoal.data.tokenizer import Bytes, Tokenizer
from shoal.models.generation.sampling import Constraint, Prompt
from shoal.utils.grammar_trial import ByteTokens, new_matcher
from shoal.utils.installation import install_command


class Constraints:
    """Those for one tokenizer, which is loaded when a grammar first needs it. Failures are a `ValueError`."""

    def __init__(self, load_tokenizer: Callable[[], Tokenizer]) -> None:
        self._load_tokenizer = load_tokenizer
        self._vocabularies = dict[tuple[int, ...], Any]()
        self._compiled = lru_cache(maxsize=1)(self._compile)  # the answers to one request share it

    def of(self, prompt: Prompt) -> Constraint | None:
        """None if `prompt` has no grammar."""
        return _Matcher(partial(self._compiled, prompt.grammar, prompt.stop)) if prompt.grammar else None

    def check(self, prompt: Prompt) -> None:
        """Compile the grammar of `prompt`, and find its first tokens."""
        if (constraint := self.of(prompt)) is not None:
            constraint(())

    def vocabulary(self, ends: tuple[int, ...]) -> Any:
        """The tokenizer as an ``LLTokenizer``, for answers that end with one of `ends`."""
        if ends not in self._vocabularies:
            self._vocabularies = {ends: _vocabulary(self._load_tokenizer(), ends)}
        return self._vocabularies[ends]

    def _compile(self, grammar: str, ends: tuple[int, ...]) -> Any:
        vocabulary = self.vocabulary(ends)
        try:
            return new_matcher(vocabulary, grammar)
        except ValueError as error:
            raise ValueError(f"the format cannot be enforced ({error})") from error


class _Matcher:
    def __init__(self, compiled: Callable[[], Any]) -> None:
        self._compiled = compiled
        self._consumed = 0

    @cached_property
    def _inner(self) -> Any:
        return self._compiled().deep_copy()

    def __call__(self, written: Sequence[int]) -> Tensor:
        self._inner.consume_tokens(list(written[self._consumed :]))
        self._consumed = len(written)
        bias = self._inner.compute_logit_bias()
        if self._inner.is_error():
            cause = self._inner.get_error().partition("\n")[0][:300]
            raise ValueError(f"the format cannot be enforced ({cause})")
        return torch.frombuffer(bytearray(bias), dtype=torch.uint8) > 0


def _vocabulary(tokenizer: Tokenizer, ends: Sequence[int]) -> Any:
    library = _library()
    if isinstance(tokenizer, Bytes):
        return library.LLTokenizer(library.TokenizerWrapper(ByteTokens()))
    from llguidance.hf import from_tokenizer

    try:
        return from_tokenizer(tokenizer.transformers, eos_token=list(ends))  # type: ignore[attr-defined]
    except ValueError as error:
        raise ValueError(f"llguidance cannot use this model's tokenizer ({str(error)[:100]})") from error


def _library() -> Any:
    try:
        import llguidance
    except ImportError as error:
        raise ValueError(f"a format needs the llguidance library: {install_command('serve')}") from error
    return llguidance
