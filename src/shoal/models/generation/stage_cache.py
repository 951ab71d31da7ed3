"""Key-value caches: joined from the rows of others, kept in 16 bits, or limited to one pipeline stage.

A stage runs the whole model's code, which asks the cache of the first layer for positions and masks. The layers of
other stages therefore keep one number per token, and report the same lengths as if they held keys and values.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from transformers.cache_utils import DynamicCache, DynamicLayer, DynamicSlidingWindowLayer

from shoal.models import short_convolution
from shoal.models.frozen.stored import compute_dtype


def stage_cache(config: Any) -> StageCache | None:
    """An empty cache. None if layers have a recurrent state or read the keys of other layers."""
    cache = StageCache(config)
    shared = getattr(config.get_text_config(decoder=True), "num_kv_shared_layers", 0)
    return cache if cache.layers and _is_plain(cache) and not shared else None


def _is_plain(cache: Any) -> bool:
    kinds = (DynamicLayer, DynamicSlidingWindowLayer)
    is_dynamic = type(cache) in (DynamicCache, KeyValueCache, AutocastCache, StageCache)
    return is_dynamic and all(type(layer) in kinds for layer in cache.layers)


def joined_cache(rows: Sequence[tuple[Any, int]], length: int) -> Any:
    """A new cache of these rows of others, padded or cut on the left to `length`. None for other kinds of caches."""
    if not all(_is_plain(cache) for cache, _ in rows):
        return None
    joined = copy.copy(rows[0][0])
    joined.layers = [copy.copy(layer) for layer in joined.layers]
    for index, layer in enumerate(joined.layers):
        if not layer.is_initialized:
            continue
        kept = length
        if isinstance(layer, DynamicSlidingWindowLayer):
            layer.cumulative_length = length
            kept = min(length, layer.sliding_window - 1)
        only_counts = isinstance(joined, StageCache) and index not in joined.own
        sources = [(layer, 0)] if only_counts else [(cache.layers[index], row) for cache, row in rows]
        for name in ("keys", "values"):
            states = [getattr(source, name)[row] for source, row in sources]  # [heads, tokens, width]
            setattr(layer, name, torch.stack([F.pad(state, (0, 0, kept - state.shape[-2], 0)) for state in states]))
    return joined


class KeyValueCache(DynamicCache):
    """Holds the last inputs of a short convolution as the keys of a sliding window."""

    def __init__(self, config: Any) -> None:
        super().__init__(config=config)
        for index, size in short_convolution.kernel_sizes(config).items():
            self.layers[index] = DynamicSlidingWindowLayer(sliding_window=size)


class AutocastCache(KeyValueCache):
    """Keeps keys and values in the dtype to which autocast would convert them in every pass. A rotary embedding in
    float32 would otherwise double the cache."""

    def update(
        self, key_states: Tensor, value_states: Tensor, layer_idx: int, *args: Any, **kwargs: Any
    ) -> tuple[Tensor, Tensor]:
        keys, values = (states.to(compute_dtype(states)) for states in (key_states, value_states))
        return super().update(keys, values, layer_idx, *args, **kwargs)


class StageCache(KeyValueCache):
    def __init__(self, config: Any) -> None:
        super().__init__(config)
        self._begun, self.own = False, set[int]()

    @contextmanager
    def passing(self, model: nn.Module, layers: Sequence[str], tokens: int) -> Iterator[None]:
        """The context of one pass over `tokens` new tokens, by the stage that runs the modules `layers` of `model`."""

        def begin(*_: Any) -> None:
            self._begun = True

        self._begun = False
        try:
            with model.get_submodule(layers[0]).register_forward_pre_hook(begin):
                yield
        finally:
            counter = torch.zeros((1, 1, tokens, 1), dtype=torch.uint8)
            for index, layer in enumerate(self.layers):
                if index not in self.own:
                    layer.update(counter, counter)  # type: ignore[union-attr]

    def batch_select_indices(self, indices: Tensor) -> None:
        for index in self.own:
            self.layers[index].batch_select_indices(indices)  # type: ignore[union-attr]

    def update(
        self, key_states: Tensor, value_states: Tensor, layer_idx: int, *args: Any, **kwargs: Any
    ) -> tuple[Tensor, Tensor]:
        if self._begun:
            self.own.add(layer_idx)
            return super().update(key_states, value_states, layer_idx, *args, **kwargs)
        # A layer of an earlier stage is run without weights, only to find the shape of its output.
        layer = self.layers[layer_idx]
        length = key_states.shape[-2] + (layer.keys.shape[-2] if layer.is_initialized else 0)  # type: ignore[union-attr]
        keys, values = (t.new_zeros((*t.shape[:-2], length, t.shape[-1])) for t in (key_states, value_states))
        return keys, values
