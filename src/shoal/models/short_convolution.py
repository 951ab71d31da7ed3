"""The gated short convolutions of LFM2, for packed samples and for Shoal's key-value caches.

In transformers they ignore ``position_ids``, so a packed sample would read the end of the one before it. They also keep
a recurrent state, which can be neither joined with that of other answers nor divided among pipeline stages. Here a
token reads only as far back as its position, and a convolution is cached like attention with a sliding window.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from shoal.hub.transformers_private import attention_implementation
from shoal.models.swapping import swap

LAYER_TYPE = "conv"


def install(model: nn.Module) -> None:
    """Change `model` in place, if it is an LFM2."""
    for module in model.modules():
        if (mixin := _MIXINS.get(type(module).__name__)) is not None:
            swap(module, mixin)


def kernel_sizes(config: Any) -> dict[int, int]:
    """The index of each layer that is such a convolution → the tokens that it reads."""
    text = config.get_text_config(decoder=True)
    if text.model_type != "lfm2":
        return {}
    return {index: text.conv_L_cache for index, kind in enumerate(text.layer_types) if kind == LAYER_TYPE}


class _Decoder(nn.Module):
    """Its layers pass unknown arguments on to their convolutions, but not ``position_ids``.

    Without those it needs no masks. transformers would find that out by searching its own positions for packed samples,
    which waits for the device.
    """

    def forward(self: Any, *args: Any, **kwargs: Any) -> Any:
        if (positions := kwargs.get("position_ids")) is not None:
            kwargs["token_positions"] = positions
        elif _has_whole_windows(args, kwargs) and attention_implementation(self.config) == "sdpa":
            kwargs["attention_mask"] = dict.fromkeys(self.config.layer_types)
        return super().forward(*args, **kwargs)


def _has_whole_windows(args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    """The name of the cache depends on the version of transformers."""
    return len(args) <= 1 and all(kwargs.get(name) is None for name in ("attention_mask", "cache", "past_key_values"))


class _Convolution(nn.Module):
    def forward(
        self: Any,
        hidden_states: Tensor,
        cache: Any = None,
        attention_mask: Tensor | None = None,
        token_positions: Tensor | None = None,
        **kwargs: Any,
    ) -> Tensor:
        if cache is not None and cache.is_linear[self.layer_idx]:  # the cache of transformers' own ``generate``
            return super().forward(hidden_states, cache=cache, attention_mask=attention_mask, **kwargs)
        if attention_mask is not None:
            hidden_states = hidden_states * attention_mask[..., None]
        input_gate, output_gate, values = self.in_proj(hidden_states).chunk(3, -1)
        inputs = input_gate * values
        tokens = inputs.shape[1]
        if cache is not None:
            keys, _ = cache.update(inputs[:, None], inputs[:, None, :, :1], self.layer_idx)
            inputs = keys[:, 0]
        mixed = _convolved(inputs, self.conv.weight[:, 0].to(inputs.dtype), tokens, token_positions)
        if self.conv.bias is not None:
            mixed = mixed + self.conv.bias.to(mixed.dtype)
        return self.out_proj(output_gate * mixed)


def _convolved(inputs: Tensor, taps: Tensor, tokens: int, positions: Tensor | None) -> Tensor:
    """The causal convolution at the last `tokens` of `inputs` [batch, length, width], with `taps` [width, size]."""
    size = taps.shape[1]
    weights = taps.T.contiguous().unbind()
    padded = F.pad(inputs, (0, 0, tokens + size - 1 - inputs.shape[1], 0))
    result = padded[:, size - 1 :] * weights[-1]
    for tap, weight in enumerate(weights[:-1]):
        earlier = padded[:, tap : tap + tokens]
        if positions is not None:
            earlier = torch.where(positions[..., None] >= size - 1 - tap, earlier, 0.0)
        result = torch.addcmul(result, earlier, weight)
    return result


_MIXINS = {"Lfm2Model": _Decoder, "Lfm2ShortConv": _Convolution}
