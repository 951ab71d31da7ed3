"""The part of a key-value cache that belongs to one pipeline stage.

A stage runs the whole model's code, which asks the cache of the first layer for positions and masks. The layers of
other stages therefore keep one number per token, and report the same lengths as if they held keys and values.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from transformers.cache_utils import DynamicCache, DynamicLayer, DynamicSlidingWindowLayer


def stage_cache(config: Any) -> StageCache | None:
    """An empty cache. None if layers have a recurrent state or read the keys of other layers."""
    cache = StageCache(config)
    plain = all(type(layer) in (DynamicLayer, DynamicSlidingWindowLayer) for layer in cache.layers)
    shared = getattr(config.get_text_config(decoder=True), "num_kv_shared_layers", 0)
    return cache if cache.layers and plain and not shared else None


class StageCache(DynamicCache):
    def __init__(self, config: Any) -> None:
        super().__init__(config=config)
        self._begun, self._own = False, set[int]()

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
                if index not in self._own:
                    layer.update(counter, counter)  # type: ignore[union-attr]

    def batch_select_indices(self, indices: Tensor) -> None:
        for index in self._own:
            self.layers[index].batch_select_indices(indices)  # type: ignore[union-attr]

    def update(
        self, key_states: Tensor, value_states: Tensor, layer_idx: int, *args: Any, **kwargs: Any
    ) -> tuple[Tensor, Tensor]:
        if self._begun:
            self._own.add(layer_idx)
            return super().update(key_states, value_states, layer_idx, *args, **kwargs)
        # A layer of an earlier stage is run without weights, only to find the shape of its output.
        layer = self.layers[layer_idx]
        length = key_states.shape[-2] + (layer.keys.shape[-2] if layer.is_initialized else 0)  # type: ignore[union-attr]
        keys, values = (t.new_zeros((*t.shape[:-2], length, t.shape[-1])) for t in (key_states, value_states))
        return keys, values
