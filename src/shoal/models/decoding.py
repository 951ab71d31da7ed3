"""Incremental decoding, for a whole model and for one pipeline stage of it.

Hugging Face models keep a key-value cache, so each pass computes only the new token. Other modules, and stages whose
cache is more than keys and values (see `shoal.models.stage_cache`), see the whole context in every pass.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from shoal.models.generate import draw, evaluating
from shoal.models.losses import logits_of

_CACHE_NAMES = ("cache", "past_key_values", "cache_params")
"""What models, and versions of transformers, call the argument and the output."""
_UNCACHED = ("cpmant", "prophetnet")
"""Their caches work only with inputs that ``generate`` prepares."""
_UNCACHED_IN_STAGES = ("mllama_text_model", "xlstm")
"""They have more than keys and values in their caches, although their configurations do not say so."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Prompt:
    """Token ids to continue or, for an encoder-decoder, to answer.

    Args:
        context: the model sees at most this many of the latest tokens.
        temperature: 0 takes the most likely token.
        stop: tokens that end the answer.
        base: answer with the adapters switched off.
    """

    ids: tuple[int, ...]
    max_tokens: int
    context: int
    temperature: float = 0.0
    seed: int = 0
    stop: tuple[int, ...] = ()
    base: bool = False

    def __post_init__(self) -> None:
        if not self.ids or min(self.max_tokens, self.context) < 1 or not 0 <= self.temperature < math.inf:
            raise ValueError("a prompt needs a token, positive lengths and a finite temperature of at least 0")

    def ending(self, written: Sequence[int]) -> str:
        """Why the answer ends with `written`: "end", "length", or "" if it goes on."""
        if written and written[-1] in self.stop:
            return "end"
        return "length" if len(written) >= self.max_tokens else ""


class Decoder:
    """The state of one answer.

    Args:
        device: where the model takes its inputs.
        layers: for a pipeline stage, the paths of the modules that it runs; the stage skips the others.
    """

    def __init__(
        self, model: nn.Module, prompt: Prompt, device: torch.device, layers: Sequence[str] | None = None
    ) -> None:
        self._model = model
        self._prompt = prompt
        self._device = device
        self._layers = layers
        inner: Any = model.get_base_model() if hasattr(model, "peft_config") else model  # type: ignore[operator]
        self._config = inner.config if hasattr(inner, "can_generate") else None
        arguments = inspect.signature(inner.forward).parameters if self._config is not None else ()
        self._cache_name = next((name for name in _CACHE_NAMES if name in arguments), None)
        kind = None if self._config is None else self._config.get_text_config().model_type
        self._caches = self._cache_name is not None and kind not in _UNCACHED + _UNCACHED_IN_STAGES * bool(layers)
        self._options: dict[str, Any] = {"logits_to_keep": 1} if "logits_to_keep" in arguments else {}
        settings = getattr(inner, "generation_config", None)
        self._translates = getattr(self._config, "is_encoder_decoder", False)
        self._start = (_decoder_start(settings, self._config),) if self._translates else prompt.ids
        self._penalties, self._filters = _processors(settings, prompt) if settings is not None else ([], [])
        self._generator = torch.Generator().manual_seed(prompt.seed)
        self._cache: Any = None
        self._cached = 0  # the number of tokens in it

    def next_token(self, written: Sequence[int]) -> int:
        """The token after `written`, which extends what the last call was given. It calls the model once."""
        ids = [*self._start, *written]
        scores = self._logits(ids).cpu().double()[None]
        so_far = torch.tensor([ids])
        for penalty in self._penalties:
            scores = penalty(so_far, scores)
        if not self._prompt.temperature:
            return draw(scores[0], 0.0, None, self._generator)
        scores = scores / self._prompt.temperature
        for keep in self._filters:
            scores = keep(so_far, scores)
        return draw(scores[0], 1.0, None, self._generator)

    def _logits(self, ids: list[int]) -> Tensor:
        window = ids[-self._prompt.context :]
        rescaled = len(ids) - 1 == getattr(self._config, "original_max_position_embeddings", None)  # LongRoPE
        if self._cache is None or len(window) < len(ids) or rescaled:
            self._cache = self._empty_cache()
            self._cached = 0
        new = torch.tensor([window[self._cached :]], device=self._device)
        options = dict(self._options)
        keeps = self._caches and (self._layers is None or self._cache is not None)
        if self._cache_name is not None:
            options |= {"use_cache": keeps, self._cache_name: self._cache}
        inputs = new
        if self._translates:
            inputs = torch.tensor([self._prompt.ids], device=self._device)
            options["decoder_input_ids"] = new
        cache: Any = self._cache
        self._cached = len(window)  # now, since the pass of any stage but the last ends with an exception
        with cache.passing(self._model, self._layers, new.shape[1]) if keeps and self._layers else nullcontext():
            output = self._model(inputs, **options)
        if self._layers is None and keeps:
            self._cache = getattr(output, str(self._cache_name), None)
            if self._translates:
                self._options["encoder_outputs"] = (output.encoder_last_hidden_state,)
        return logits_of(output)[0, -1]

    def _empty_cache(self) -> Any:
        """None for a whole model, which makes the kind that it needs, and for a stage that cannot have one."""
        if self._layers is None or not self._caches or self._translates:
            return None
        from shoal.models.stage_cache import stage_cache  # it imports transformers

        return stage_cache(self._config)


@contextmanager
def answering(model: nn.Module, prompt: Prompt) -> Iterator[None]:
    """Put `model` into the state in which it answers `prompt`, and restore it afterwards."""
    with adapter_off(model) if prompt.base else nullcontext(), evaluating(model):
        yield


@contextmanager
def adapter_off(model: nn.Module) -> Iterator[None]:
    """As peft's ``disable_adapter``, which on exit would also unfreeze the factors that Shoal keeps frozen."""
    layers: list[Any] = [module for module in model.modules() if vars(module).get("_disable_adapters") is False]
    for layer in layers:
        layer._disable_adapters = True
    try:
        yield
    finally:
        for layer in layers:
            layer._disable_adapters = False


def _decoder_start(*configs: Any) -> int:
    tokens = (getattr(config, key, None) for key in ("decoder_start_token_id", "bos_token_id") for config in configs)
    return next((token for token in tokens if token is not None), 0)


def _processors(settings: Any, prompt: Prompt) -> tuple[list[Any], list[Any]]:
    """The logits processors of a ``generation_config.json``: those that always apply, and those for sampling."""
    import transformers as library

    penalties = list[Any]()
    filters = list[Any]()
    if settings.repetition_penalty not in (None, 1):
        penalties.append(library.RepetitionPenaltyLogitsProcessor(float(settings.repetition_penalty)))
    if settings.no_repeat_ngram_size:
        penalties.append(library.NoRepeatNGramLogitsProcessor(settings.no_repeat_ngram_size))
    if settings.min_length and prompt.stop:
        penalties.append(library.MinLengthLogitsProcessor(settings.min_length, list(prompt.stop)))
    if settings.forced_bos_token_id is not None:
        penalties.append(library.ForcedBOSTokenLogitsProcessor(settings.forced_bos_token_id))
    if settings.suppress_tokens:
        penalties.append(library.SuppressTokensLogitsProcessor(settings.suppress_tokens))
    if settings.top_k:
        filters.append(library.TopKLogitsWarper(settings.top_k))
    if settings.top_p not in (None, 1):
        filters.append(library.TopPLogitsWarper(settings.top_p))
    return penalties, filters
