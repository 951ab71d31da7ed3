"""Incremental decoding, for a whole model and for one pipeline stage of it.

Hugging Face models keep a key-value cache, so each pass computes only the new token. Other modules, and stages whose
cache is more than keys and values (see `shoal.models.generation.stage_cache`), see the whole context in every pass.

Prompts are answered together where padding cannot change their answers. An answer that has ended leaves its batch,
and answers to one prompt are computed once for as long as they are equal.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from shoal.hub.transformers_private import adapter_off, attention_implementation
from shoal.models import short_convolution
from shoal.models.generation.generate import evaluating
from shoal.models.generation.prefix_tree import shared_length
from shoal.models.generation.sampling import Answer, Prompt, TokenSampler, draw_tokens
from shoal.models.losses import logits_of
from shoal.utils.imports import parameters_of

BATCH = 16
TRAINING_BATCH = 64
"""The most prompts that are answered together, for a user and for training."""
LEAST_SAVED_TOKENS = 64
"""A common prefix of the prompts gets a pass of its own if that saves this many tokens."""
_CACHE_NAMES = ("cache", "past_key_values", "cache_params")
"""What models, and versions of transformers, call the argument and the output."""
_UNCACHED = ("cpmant", "prophetnet")
"""Their caches work only with inputs that ``generate`` prepares."""
_UNCACHED_IN_STAGES = ("mllama_text_model", "xlstm")
"""They have more than keys and values in their caches, although their configurations do not say so."""
_ROBERTAS = ("roberta", "roberta-prelayernorm", "xlm-roberta", "xlm-roberta-xl", "camembert", "data2vec-text", "xmod")
_UNBATCHED = (*_UNCACHED, *_UNCACHED_IN_STAGES, *_ROBERTAS, "git", "xlm")
"""Padding changes their results, although they take a mask and positions."""


class ModelInterface:
    """How a model is called for decoding."""

    def __init__(self, model: nn.Module) -> None:
        inner: Any = model.get_base_model() if hasattr(model, "peft_config") else model  # type: ignore[operator]
        self.config: Any = inner.config if hasattr(inner, "can_generate") else None
        self.arguments = parameters_of(inner.forward) if self.config is not None else {}
        self.cache_name = next((name for name in _CACHE_NAMES if name in self.arguments), None)
        self.kind = None if self.config is None else self.config.get_text_config().model_type
        self.settings = getattr(inner, "generation_config", None)
        self.translates: bool = getattr(self.config, "is_encoder_decoder", False)
        self.rescaled_at: int | None = getattr(self.config, "original_max_position_embeddings", None)
        """Beyond this length, LongRoPE rotates all keys differently."""
        self.convolutions = {} if self.config is None else short_convolution.kernel_sizes(self.config)

    def size(self, name: str) -> int:
        """A size in the model's configuration, such as "hidden_size"; 0 if it has none."""
        value = None if self.config is None else getattr(self.config.get_text_config(), name, None)
        return value if isinstance(value, int) else 0

    def takes_batches(self, *, in_float64: bool) -> bool:
        if self.cache_name is None or self.kind in _UNBATCHED:
            return False
        if in_float64 and attention_implementation(self.config) == "eager":
            return False  # its softmax is in float32, where the mask overflows, so the padding would be NaN
        from shoal.models.generation.stage_cache import stage_cache  # it imports transformers

        has_positions = self.translates or "position_ids" in self.arguments
        return has_positions and "attention_mask" in self.arguments and stage_cache(self.config) is not None


def cache_elements(model: nn.Module) -> int:
    """The keys and values that one token adds to the cache; 0 if the model's configuration does not tell."""
    interface = ModelInterface(model)
    size = interface.size
    heads = size("num_attention_heads")
    width = size("head_dim") or size("hidden_size") // max(1, heads)
    layers = size("num_hidden_layers") - len(interface.convolutions)
    return 2 * layers * (size("num_key_value_heads") or heads) * width


def batches(
    model: nn.Module,
    prompts: Sequence[Prompt],
    most_tokens: int,
    *,
    in_float64: bool = False,
    most_prompts: int = BATCH,
) -> list[list[int]]:
    """The indices of the prompts, in groups that one `Decoder` can answer.

    Args:
        most_tokens: of a group with its padding and its answers, which bounds the cache.
    """
    interface = ModelInterface(model)
    if len(prompts) == 1 or not interface.takes_batches(in_float64=in_float64):
        return [[index] for index in range(len(prompts))]

    def fit_together(members: Sequence[Prompt]) -> bool:
        length = max(len(prompt.ids) for prompt in members) + max(prompt.max_tokens for prompt in members)
        longest = min(most_tokens // len(members), interface.rescaled_at or math.inf, *(p.context for p in members))
        return len(members) <= most_prompts and length <= longest and members[0].base == members[-1].base

    groups: list[list[int]] = []
    for index in sorted(range(len(prompts)), key=lambda index: (prompts[index].base, len(prompts[index].ids))):
        if groups and fit_together([prompts[member] for member in (*groups[-1], index)]):
            groups[-1].append(index)
        else:
            groups.append([index])
    return groups


class Decoder:
    """The state of the answers to one of the groups of `batches`.

    Args:
        prompts: by any number that identifies them.
        device: where the model takes its inputs.
        layers: for a pipeline stage, the paths of the modules that it runs; the stage skips the others.
        shares_prefixes: a whole model computes what all prompts begin with, such as a system prompt, once. The padding
            then follows it, so the model must be one that takes prefix trees.
        on_overflow: for a whole model under float16 autocast. If its logits overflow, this is called, and the pass is
            repeated in float32.
        pass_tokens: bounds the memory of a whole model that takes batches. Prompts are computed in passes of at most
            this many tokens, and under autocast the cache is in 16 bits.
    """

    def __init__(
        self,
        model: nn.Module,
        prompts: Mapping[int, Prompt],
        device: torch.device,
        layers: Sequence[str] | None = None,
        *,
        shares_prefixes: bool = False,
        on_overflow: Callable[[], None] | None = None,
        pass_tokens: int | None = None,
    ) -> None:
        self._on_overflow = on_overflow
        self._model = model
        self._device = device
        self._layers = layers
        self._interface = interface = ModelInterface(model)
        if interface.convolutions:
            short_convolution.install(model)
        uncached = _UNCACHED + _UNCACHED_IN_STAGES * bool(layers)
        self._caches = interface.cache_name is not None and interface.kind not in uncached
        is_bounded = pass_tokens is not None and not interface.translates and interface.takes_batches(in_float64=False)
        self._pass_tokens = pass_tokens if is_bounded else None
        self._context = min(prompt.context for prompt in prompts.values())
        self._options: dict[str, Any] = {"logits_to_keep": 1} if "logits_to_keep" in interface.arguments else {}
        start = (_decoder_start(interface.settings, interface.config),) if interface.translates else None
        self.samplers = {
            index: TokenSampler(prompt, start or prompt.ids, interface.settings) for index, prompt in prompts.items()
        }
        self.draws = {index: row.draws for index, row in self.samplers.items()}
        self._places: dict[int, int] = {}  # each answer's row in the last pass
        self._cache: Any = None
        self._cached = 0  # the number of positions in it
        self._encoded: Tensor | None = None
        self._width = max(len(prompt.ids) for prompt in prompts.values())
        self._padding = {index: self._width - len(prompt.ids) for index, prompt in prompts.items()}
        self._prefix = _common_prefix(prompts.values()) if shares_prefixes and self._caches and not layers else ()

    def continues(self, indices: Collection[int]) -> bool:
        """Whether it can answer just these in its next pass, without padding that none of them needs."""
        return self._interface.translates or {*indices} == {*self.samplers}

    def take_over(self, written: Mapping[int, Sequence[int]], earlier: Sequence[Decoder | None]) -> None:
        """Begin in the middle of the answers, each with its cache in one of the `earlier` decoders, if all have one."""
        if not any(written.values()):
            return
        self._places = {index: place for place, index in enumerate(written)}
        if self._interface.translates:
            return
        lengths = {index: len(self.samplers[index].start) + len(tokens) for index, tokens in written.items()}
        longest = max(lengths.values())
        self._padding = {index: longest - length for index, length in lengths.items()}
        rows = [(old._cache, old._places[index]) for index, old in zip(written, earlier, strict=True) if old]
        if len(rows) == len(written):
            from shoal.models.generation.stage_cache import joined_cache  # it imports transformers

            self._cached = longest - 1
            self._cache = joined_cache(rows, self._cached)

    def next_tokens(self, written: Mapping[int, Sequence[int]]) -> dict[int, int]:
        """The token after each of these answers. A stage's model is called once.

        Args:
            written: those answers of the last call that go on, each with one more token.
        """
        self.samplers = {index: row for index, row in self.samplers.items() if index in written}
        sequences = {index: [*row.start, *written[index]] for index, row in self.samplers.items()}
        distinct = self._select_distinct(written)
        inputs = [sequences[index] for index in distinct]
        logits = self._logits(distinct, inputs)
        if self._on_overflow is not None and not logits.amax(-1).isfinite().all():
            self._on_overflow()
            self._cache = None
            self._encoded = None
            with torch.autocast(self._device.type, enabled=False):
                logits = self._logits(distinct, inputs)
        answers = [Answer(row, sequences[index], self._places[index]) for index, row in self.samplers.items()]
        return dict(zip(self.samplers, draw_tokens(answers, logits), strict=True))

    def _select_distinct(self, written: Mapping[int, Sequence[int]]) -> list[int]:
        """One of each set of answers that are equal so far, with their prompts. The cache gets one row for each."""
        before = self._places
        equal: dict[Hashable, list[int]] = {}
        for index, row in self.samplers.items():
            equal.setdefault((before[index], *written[index][-1:]) if before else row.prompt.ids, []).append(index)
        distinct = [indices[0] for indices in equal.values()]
        self._places = {index: place for place, indices in enumerate(equal.values()) for index in indices}
        if before and (kept := [before[index] for index in distinct]) != sorted({*before.values()}):
            places = torch.tensor(kept, device=self._device)
            if self._cache is not None:
                self._cache.batch_select_indices(places)
            if self._encoded is not None:
                self._encoded = self._encoded[places]
        return distinct

    def _logits(self, indices: Sequence[int], sequences: Sequence[list[int]]) -> Tensor:
        interface = self._interface
        rows = [self.samplers[index] for index in indices]
        padding = [0 if interface.translates else self._padding[index] for index in indices]
        length = padding[0] + len(sequences[0])
        if self._cache is None or length > self._context or length - 1 == interface.rescaled_at:
            self._cache = self._prefix_cache(len(rows)) if self._prefix else self._empty_cache()
            self._cached = len(self._prefix)
        shared = len(self._prefix)
        padded = [[*self._prefix, *[0] * pad, *ids[shared:]] for pad, ids in zip(padding, sequences, strict=True)]
        windows = [ids[-self._context :] for ids in padded]
        new = torch.tensor([window[self._cached :] for window in windows], device=self._device)
        options = dict(self._options)
        keeps = self._caches and (self._layers is None or self._cache is not None)
        if interface.cache_name is not None:
            options |= {"use_cache": keeps, interface.cache_name: self._cache}
        inputs = new
        if interface.translates:
            inputs, encoder_options = self._encoder_inputs(rows)
            options |= {"decoder_input_ids": new, **encoder_options}
        elif any(self._padding.values()):
            columns = torch.arange(length)
            mask = ((columns < shared) | (columns >= shared + torch.tensor(padding)[:, None])).long().to(self._device)
            options |= {"attention_mask": mask, "position_ids": (mask.cumsum(1) - 1)[:, self._cached :].relu()}
        if self._pass_tokens is not None and length <= (interface.rescaled_at or length):
            inputs, options = self._prefill(new, options, max(1, self._pass_tokens // len(rows)))
        cache: Any = self._cache
        self._cached = len(windows[0])  # now, since the pass of any stage but the last ends with an exception
        with cache.passing(self._model, self._layers, new.shape[1]) if keeps and self._layers else nullcontext():
            output = self._model(inputs, **options)
        if self._layers is None and keeps:
            self._cache = getattr(output, str(interface.cache_name), None)
            if interface.translates:
                self._encoded = output.encoder_last_hidden_state
        return logits_of(output)[:, -1]

    def _prefill(self, ids: Tensor, options: dict[str, Any], columns: int) -> tuple[Tensor, dict[str, Any]]:
        """Add `ids` to the cache, `columns` at a time. Returns the inputs of the last pass, which is still to come."""
        while ids.shape[1] > columns:
            first = dict(options)
            if "attention_mask" in options:
                first["attention_mask"] = options["attention_mask"][:, : columns - ids.shape[1]]
                first["position_ids"] = options["position_ids"][:, :columns]
                options = options | {"position_ids": options["position_ids"][:, columns:]}
            self._model(ids[:, :columns], **first)
            ids = ids[:, columns:]
        return ids, options

    def _encoder_inputs(self, rows: Sequence[TokenSampler]) -> tuple[Tensor, dict[str, Any]]:
        """The prompts, padded on the right, and the options that go with them."""
        prompts = [torch.tensor(row.prompt.ids, device=self._device) for row in rows]

        def padded(rows: Sequence[Tensor]) -> Tensor:
            return torch.stack([F.pad(row, (0, self._width - len(row))) for row in rows])

        options: dict[str, Any] = {} if self._encoded is None else {"encoder_outputs": (self._encoded,)}
        if any(self._padding.values()):
            options["attention_mask"] = padded([torch.ones_like(ids) for ids in prompts])
        return padded(prompts), options

    def _prefix_cache(self, rows: int) -> Any:
        output = self._model(torch.tensor([self._prefix], device=self._device), use_cache=True, **self._options)
        cache = getattr(output, str(self._interface.cache_name))
        cache.batch_repeat_interleave(rows)
        return cache

    def _empty_cache(self) -> Any:
        """None for a whole model that makes the kind that it needs, and for a stage that cannot have one."""
        if self._pass_tokens is not None:
            from shoal.models.generation.stage_cache import AutocastCache  # it imports transformers

            return AutocastCache(config=self._interface.config)
        if self._layers is None and self._interface.convolutions:
            from shoal.models.generation.stage_cache import KeyValueCache  # it imports transformers

            return KeyValueCache(self._interface.config)
        if self._layers is None or not self._caches or self._interface.translates:
            return None
        from shoal.models.generation.stage_cache import stage_cache  # it imports transformers

        return stage_cache(self._interface.config)


def _common_prefix(prompts: Iterable[Prompt]) -> tuple[int, ...]:
    """What they all begin with, without the last token of any; nothing if sharing it would save too little."""
    distinct = sorted({prompt.ids for prompt in prompts})
    length = min(shared_length(distinct[0], distinct[-1]), min(map(len, distinct)) - 1)
    return distinct[0][:length] if length * (len(distinct) - 1) >= LEAST_SAVED_TOKENS else ()


@contextmanager
def answering(model: nn.Module, prompt: Prompt) -> Iterator[None]:
    """Put `model` into the state in which it answers `prompt`, and restore it afterwards."""
    with adapter_off(model) if prompt.base else nullcontext(), evaluating(model):
        yield


def _decoder_start(*configs: Any) -> int:
    tokens = (getattr(config, key, None) for key in ("decoder_start_token_id", "bos_token_id") for config in configs)
    return next((token for token in tokens if token is not None), 0)
