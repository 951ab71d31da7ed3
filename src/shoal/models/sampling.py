"""Draws the tokens of one answer from a model's logits."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from shoal.models.generate import draw

FAILED = -1
"""Stands for a token that could not be drawn."""
Constraint = Callable[[Sequence[int]], Tensor]
"""From an answer so far to a mask of the tokens that may follow. It raises `ValueError` if there is none."""
_LEAST_EXPONENT = -80.0
"""Below it, probabilities in float32 are subnormal, which is slow."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Prompt:
    """Token ids to continue or, for an encoder-decoder, to answer.

    Args:
        context: the model sees at most this many of the latest tokens.
        temperature: 0 takes the most likely token.
        stop: tokens that end the answer.
        base: answer with the adapters switched off.
        top_p, top_k, min_p, repetition_penalty: instead of those of the model's ``generation_config.json``.
        unfiltered: ignore all but the temperature, so that tokens are drawn with the model's own probabilities.
        frequency_penalty, presence_penalty, logit_bias: as in OpenAI's API; the last as pairs of a token and its bias.
        grammar: that the answer to a user follows, in the Lark syntax of llguidance.
    """

    ids: tuple[int, ...]
    max_tokens: int
    context: int
    temperature: float = 0.0
    seed: int = 0
    stop: tuple[int, ...] = ()
    base: bool = False
    top_p: float | None = None
    unfiltered: bool = False
    top_k: int | None = None
    min_p: float | None = None
    repetition_penalty: float | None = None
    frequency_penalty: float = 0.0
    presence_penalty: float = 0.0
    logit_bias: tuple[tuple[int, float], ...] = ()
    grammar: str = ""

    def __post_init__(self) -> None:
        if not self.ids or min(self.max_tokens, self.context) < 1 or not 0 <= self.temperature < math.inf:
            raise ValueError("a prompt needs a token, positive lengths and a finite temperature of at least 0")
        if self.top_p is not None and not 0 <= self.top_p <= 1:
            raise ValueError("top_p must be between 0 and 1")

    def ending(self, written: Sequence[int]) -> str:
        """Why the answer ends with `written`: "end", "length", or "" if it goes on."""
        if written and written[-1] in self.stop:
            return "end"
        return "length" if len(written) >= self.max_tokens else ""


@dataclass(slots=True)
class Draws:
    """For each token of an unfiltered answer: its log-probability, and the entropy of its distribution in nats."""

    log_probabilities: list[float] = field(default_factory=list[float])
    entropies: list[float] = field(default_factory=list[float])


class TokenSampler:
    """Draws the answer to `prompt`, whose tokens follow the ids `start`.

    Args:
        settings: the model's ``GenerationConfig``, or None.

    Attributes:
        constraint: that of the prompt's grammar.
        problem: why it has drawn `FAILED`.
    """

    def __init__(self, prompt: Prompt, start: Sequence[int], settings: Any) -> None:
        self.prompt = prompt
        self.start = start
        self.draws = Draws()
        self.constraint: Constraint | None = None
        self.problem = ""
        self._settings = settings
        self._bans = [] if settings is None or prompt.grammar else _bans(settings, prompt)
        self._generator = torch.Generator().manual_seed(prompt.seed)

    def draw(self, ids: list[int], logits: Tensor) -> int:
        if self.prompt.unfiltered:
            return self._draw_unfiltered(logits)
        scores = self._penalised(ids, logits.to(torch.float64, copy=True))
        if self.constraint is not None:
            try:
                allowed = self.constraint(ids[len(self.start) :])[: len(scores)]
            except ValueError as error:
                self.problem = str(error)
                return FAILED
            scores = scores[: len(allowed)].masked_fill(~allowed, -math.inf)
        if not self.prompt.temperature:
            return draw(scores, 0.0, None, self._generator)
        return draw(self._filtered(scores / self.prompt.temperature), 1.0, None, self._generator)

    def _setting(self, name: str, neutral: float) -> Any:
        values = (getattr(self.prompt, name), getattr(self._settings, name, None))
        return next((value for value in values if value is not None), neutral)

    def _penalised(self, ids: list[int], scores: Tensor) -> Tensor:
        prompt = self.prompt
        if (factor := self._setting("repetition_penalty", 1)) != 1:
            seen = [token for token in {*ids} if token < len(scores)]
            scores[seen] = torch.where(scores[seen] < 0, scores[seen] * factor, scores[seen] / factor)
        if prompt.frequency_penalty or prompt.presence_penalty:
            counts = torch.tensor(ids)[len(self.start) :].bincount(minlength=len(scores))
            scores -= prompt.frequency_penalty * counts + prompt.presence_penalty * (counts > 0)
        for token, bias in prompt.logit_bias:
            scores[token : token + 1] += bias
        for ban in self._bans:
            scores = ban(torch.tensor([ids]), scores[None])[0]
        return scores

    def _filtered(self, scores: Tensor) -> Tensor:
        """As in `transformers`, which a model need not come from."""
        if 0 < (top_k := self._setting("top_k", 0)) < len(scores):
            scores[scores < scores.topk(top_k).values[-1]] = -math.inf
        if (top_p := self._setting("top_p", 1)) < 1:
            ascending, tokens = scores.sort()
            is_unlikely = ascending.softmax(0).cumsum(0) <= 1 - top_p
            scores[tokens[:-1][is_unlikely[:-1]]] = -math.inf
        if min_p := self._setting("min_p", 0):
            scores[scores < scores.max() + math.log(min_p)] = -math.inf
        return scores

    def _draw_unfiltered(self, logits: Tensor) -> int:
        """With one random number; `torch.multinomial` draws one for every word of the vocabulary."""
        temperature = self.prompt.temperature
        scores = logits.to(torch.promote_types(logits.dtype, torch.float32)) / (temperature or 1.0)
        log_probabilities = scores.log_softmax(0).clamp_(min=_LEAST_EXPONENT)
        probabilities = log_probabilities.exp()
        entropy = -float(probabilities @ log_probabilities)
        if not math.isfinite(entropy):
            raise FloatingPointError("its logits are not finite")
        if temperature:
            cumulative = probabilities.cumsum(0, dtype=torch.float64)
            point = torch.rand((), dtype=torch.float64, generator=self._generator) * cumulative[-1]
            token = int(torch.searchsorted(cumulative, point))
        else:
            token = int(scores.argmax())
        self.draws.log_probabilities.append(float(log_probabilities[token]))
        self.draws.entropies.append(entropy)
        return token


def _bans(settings: Any, prompt: Prompt) -> list[Any]:
    """The logits processors of a ``generation_config.json`` that forbid tokens."""
    import transformers as library

    bans = list[Any]()
    if settings.no_repeat_ngram_size:
        bans.append(library.NoRepeatNGramLogitsProcessor(settings.no_repeat_ngram_size))
    if settings.min_length and prompt.stop:
        bans.append(library.MinLengthLogitsProcessor(settings.min_length, list(prompt.stop)))
    if settings.forced_bos_token_id is not None:
        bans.append(library.ForcedBOSTokenLogitsProcessor(settings.forced_bos_token_id))
    if settings.suppress_tokens:
        bans.append(library.SuppressTokensLogitsProcessor(settings.suppress_tokens))
    return bans
