"""Constrained decoding with llguidance: the tokens that a grammar allows next."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any

import torch
from torch import Tensor

from shoal.data.tokenizer import Bytes, Tokenizer
from shoal.models.sampling import Constraint, Prompt
from shoal.utils.installation import install_command


class Constraints:
    """Those for one tokenizer, which is loaded when a grammar first needs it. Failures are a `ValueError`."""

    def __init__(self, load_tokenizer: Callable[[], Tokenizer]) -> None:
        self._load_tokenizer = load_tokenizer
        self._vocabularies = dict[tuple[int, ...], Any]()

    def of(self, prompt: Prompt) -> Constraint | None:
        """None if `prompt` has no grammar."""
        return _Matcher(prompt.grammar, lambda: self.vocabulary(prompt.stop)) if prompt.grammar else None

    def check(self, prompt: Prompt) -> None:
        """Compile the grammar of `prompt`, and find its first tokens."""
        if (constraint := self.of(prompt)) is not None:
            constraint(())

    def vocabulary(self, ends: tuple[int, ...]) -> Any:
        """The tokenizer as an ``LLTokenizer``, for answers that end with one of `ends`."""
        if ends not in self._vocabularies:
            self._vocabularies = {ends: _vocabulary(self._load_tokenizer(), ends)}
        return self._vocabularies[ends]


class _Matcher:
    def __init__(self, grammar: str, vocabulary: Callable[[], Any]) -> None:
        self._grammar = grammar
        self._vocabulary = vocabulary
        self._consumed = 0

    @cached_property
    def _inner(self) -> Any:
        library = _library()
        limits = library.LLParserLimits(verbose_errors=False)
        return library.LLMatcher(self._vocabulary(), self._grammar, log_level=0, limits=limits)

    def __call__(self, written: Sequence[int]) -> Tensor:
        self._inner.consume_tokens(list(written[self._consumed :]))
        self._consumed = len(written)
        bias = self._inner.compute_logit_bias()
        if self._inner.is_error():
            cause = self._inner.get_error().partition("\n")[0][:300]
            raise ValueError(f"the format cannot be enforced ({cause})")
        return torch.frombuffer(bytearray(bias), dtype=torch.uint8) > 0


class _ByteTokens:
    """`Bytes`, as llguidance takes a tokenizer."""

    eos_token_id = 0
    bos_token_id = None
    special_token_ids = (0,)
    tokens = (b"<end>", *(bytes([byte]) for byte in range(1, 256)))

    def __call__(self, text: bytes) -> list[int]:
        return list(text)


def _vocabulary(tokenizer: Tokenizer, ends: Sequence[int]) -> Any:
    library = _library()
    if isinstance(tokenizer, Bytes):
        return library.LLTokenizer(library.TokenizerWrapper(_ByteTokens()))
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
