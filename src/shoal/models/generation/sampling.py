"""Draws the next tokens of answers from a model's logits, which stay on their device."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from shoal.devices.gpu import device_for
from shoal.models.generation.generate import inverse_transform
from shoal.models.generation.truncation import LEAST_EXPONENT, Truncation, survivors, tempered

FAILED = -1
"""Stands for a token that could not be drawn."""
Constraint = Callable[[Sequence[int]], Tensor]
"""From an answer so far to a mask of the tokens that may follow. It raises `ValueError` if there is none."""
MOST_LOGITS = 2**22
"""A GPU samples from this many together. That takes a few copies of them."""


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
    """The settings and the random state of the answer to `prompt`, whose tokens follow the ids `start`.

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
        self._bans = [] if settings is None or prompt.grammar or prompt.unfiltered else _bans(settings, prompt)
        self._generator = torch.Generator().manual_seed(prompt.seed)
        self.truncation = Truncation(
            temperature=prompt.temperature,
            top_k=self._setting("top_k", 0),
            top_p=self._setting("top_p", 1),
            min_p=self._setting("min_p", 0),
        )

    def _setting(self, name: str, neutral: float) -> Any:
        values = (getattr(self.prompt, name), getattr(self._settings, name, None))
        return next((value for value in values if value is not None), neutral)

    def uniform(self) -> Tensor:
        """The one random number of a token."""
        return torch.rand((), dtype=torch.float64, generator=self._generator)

    def penalties(self, ids: Sequence[int]) -> dict[int, tuple[float, float]]:
        """By token: the factor that makes its logit less likely, and the term that is then added."""
        prompt = self.prompt
        factor = self._setting("repetition_penalty", 1)
        penalties: dict[int, tuple[float, float]] = dict.fromkeys(() if factor == 1 else ids, (factor, 0.0))
        terms = [*prompt.logit_bias]
        if prompt.frequency_penalty or prompt.presence_penalty:
            counts = Counter(ids[len(self.start) :])
            terms += [(token, -n * prompt.frequency_penalty - prompt.presence_penalty) for token, n in counts.items()]
        for token, term in terms:
            own_factor, earlier = penalties.get(token, (1.0, 0.0))
            penalties[token] = own_factor, earlier + term
        return penalties

    def forbidden(self, ids: Sequence[int], vocabulary: int) -> Tensor | None:
        """A mask of the tokens that may not follow `ids`; None if all may. Sets `problem` if none may."""
        if self.constraint is not None:
            try:
                allowed = self.constraint(ids[len(self.start) :])[:vocabulary]
            except ValueError as error:
                self.problem = str(error)
                return None
            return torch.cat([~allowed, allowed.new_ones(vocabulary - len(allowed))])
        if not self._bans:
            return None
        scores = torch.zeros((1, vocabulary))
        for ban in self._bans:
            scores = ban(torch.tensor([ids]), scores)
        return scores[0].isneginf()


@dataclass(frozen=True, slots=True)
class Answer:
    """An unfinished answer: all its `ids`, from the sampler's `start` on, and its `row` of the logits."""

    sampler: TokenSampler
    ids: Sequence[int]
    row: int


_Method = Callable[[Sequence[TokenSampler], Tensor], list[int]]


def draw_tokens(answers: Sequence[Answer], logits: Tensor) -> list[int]:
    """The next token of each answer. A GPU draws for many at once, and a CPU for one, whose logits fit its cache.

    Raises:
        FloatingPointError: the logits of an answer with a temperature, or of an unfiltered one, are not finite.
    """
    by_method = dict[_Method, list[int]]()
    for index, answer in enumerate(answers):
        by_method.setdefault(_method_of(answer.sampler), []).append(index)
    together = 1 if logits.is_cpu else max(1, MOST_LOGITS // logits.shape[1])
    tokens = dict[int, int]()
    for method, indices in by_method.items():
        for start in range(0, len(indices), together):
            group = indices[start : start + together]
            scores = logits[[answers[index].row for index in group]]
            scores = scores.to(torch.promote_types(scores.dtype, torch.float32))
            if method is not _draw_unfiltered:
                _adjust([answers[index] for index in group], scores)
            tokens.update(zip(group, method([answers[index].sampler for index in group], scores), strict=True))
    return [FAILED if answer.sampler.problem else tokens[index] for index, answer in enumerate(answers)]


def _method_of(sampler: TokenSampler) -> _Method:
    if sampler.prompt.unfiltered:
        return _draw_unfiltered
    if not sampler.prompt.temperature:
        return _take_likeliest
    return _draw_truncated if sampler.truncation.needs_ranks else _draw_from_all


def _adjust(answers: Sequence[Answer], scores: Tensor) -> None:
    """Apply each answer's penalties, bans and constraint to its row of `scores`, in place."""
    vocabulary = scores.shape[1]
    penalties = {
        row * vocabulary + token: penalty
        for row, answer in enumerate(answers)
        for token, penalty in answer.sampler.penalties(answer.ids).items()
        if 0 <= token < vocabulary
    }
    if penalties:
        places = torch.tensor([*penalties], device=scores.device)
        factors, terms = scores.new_tensor([*penalties.values()]).unbind(1)
        flat = scores.view(-1)
        before = flat[places]
        flat[places] = torch.where(before < 0, before * factors, before / factors) + terms
    masks = [answer.sampler.forbidden(answer.ids, vocabulary) for answer in answers]
    if any(mask is not None for mask in masks):
        rows = [torch.zeros(vocabulary, dtype=torch.bool) if mask is None else mask for mask in masks]
        scores.masked_fill_(torch.stack(rows).to(scores.device), -math.inf)


def _take_likeliest(samplers: Sequence[TokenSampler], scores: Tensor) -> list[int]:
    return scores.argmax(1).tolist()


def _draw_truncated(samplers: Sequence[TokenSampler], scores: Tensor) -> list[int]:
    kept = survivors(scores, [sampler.truncation for sampler in samplers])
    pairs = zip(samplers, kept, strict=True)
    return [int(tokens[inverse_transform(weights, sampler.uniform())]) for sampler, (tokens, weights) in pairs]


def _draw_from_all(samplers: Sequence[TokenSampler], scores: Tensor) -> list[int]:
    scores = scores.to(device_for(torch.float64, scores.device))
    scores = tempered(scores, scores.amax(1, keepdim=True), [sampler.prompt.temperature for sampler in samplers])
    least = scores.new_tensor([[max(sampler.truncation.min_p, 2 * math.exp(LEAST_EXPONENT))] for sampler in samplers])
    weights = scores.clamp_(min=LEAST_EXPONENT).exp_()
    weights.masked_fill_(weights < least.clamp_(max=1.0), 0.0)
    tokens = inverse_transform(weights, torch.stack([sampler.uniform() for sampler in samplers]))
    drawn = tokens.masked_fill_(weights.amax(1).isnan(), FAILED).tolist()
    if FAILED in drawn:
        raise FloatingPointError("its logits are not finite")
    return drawn


def _draw_unfiltered(samplers: Sequence[TokenSampler], scores: Tensor) -> list[int]:
    scores = scores.to(device_for(torch.float64, scores.device))
    temperatures = scores.new_tensor([sampler.prompt.temperature for sampler in samplers])
    is_greedy = temperatures == 0
    scores /= temperatures.masked_fill(is_greedy, 1.0)[:, None]
    log_probabilities = scores.log_softmax(1).clamp_(min=LEAST_EXPONENT)
    probabilities = log_probabilities.exp()
    tokens = inverse_transform(probabilities, torch.stack([sampler.uniform() for sampler in samplers]))
    if not all(sampler.prompt.temperature for sampler in samplers):
        tokens = torch.where(is_greedy, scores.argmax(1), tokens)
    chosen = log_probabilities.gather(1, tokens[:, None])[:, 0]
    entropies = -probabilities.mul_(log_probabilities).sum(1)
    results = torch.stack([tokens.to(scores.dtype), chosen, entropies], 1).tolist()  # one transfer
    if not all(math.isfinite(entropy) for _, _, entropy in results):
        raise FloatingPointError("its logits are not finite")
    for sampler, (_, log_probability, entropy) in zip(samplers, results, strict=True):
        sampler.draws.log_probabilities.append(log_probability)
        sampler.draws.entropies.append(entropy)
    return [int(token) for token, _, _ in results]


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
