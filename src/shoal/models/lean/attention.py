"""Attention that avoids the slow paths of ``scaled_dot_product_attention``.

Samples packed into one window come with a block-diagonal mask. A CPU would compute every masked score, so each sample
is attended on its own instead. On CUDA only the 16-bit flash kernel shares keys among query heads; the other choice is
the math kernel, which stores all scores, so the keys are repeated for the memory-efficient kernel.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from shoal.models.lean import causal
from shoal.models.lean._common import twin
from shoal.models.stored import compute_dtype
from shoal.utils.gpu import fuses_grouped_attention
from shoal.utils.torch_private import is_fake

_LEAST_MEAN_LENGTH = 16
"""Minimum mean length of a window's samples. Below it, the extra calls cost more than the masked scores."""


planning_for_gpu = ContextVar("planning_for_gpu", default=False)
"""Whether a pass on the CPU stands for one on a GPU; see `as_on_gpu`."""


@contextmanager
def as_on_gpu(wanted: bool) -> Iterator[None]:
    """For planners: if `wanted`, attention saves what it may save on a GPU: repeated keys, and an additive mask."""
    token = planning_for_gpu.set(wanted)
    try:
        yield
    finally:
        planning_for_gpu.reset(token)


def install(model: nn.Module, *, by_segments: bool) -> None:
    for module in model.modules():
        if "Attention" in type(module).__name__ and hasattr(getattr(module, "config", None), "_attn_implementation"):
            module.shoal_segments = by_segments  # type: ignore[assignment]
            _register()


@cache
def _register() -> None:
    """Register as "sdpa", the name that models test for. Unmarked modules keep the library's implementation."""
    from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

    ALL_ATTENTION_FUNCTIONS["sdpa"] = partial(_attend, ALL_ATTENTION_FUNCTIONS["sdpa"])


def _attend(
    usual: Callable[..., Any],
    module: Any,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Tensor | None,
    *args: Any,
    **kwargs: Any,
) -> Any:
    mask, by_segments = attention_mask, getattr(module, "shoal_segments", None)
    if by_segments is None or torch.compiler.is_exporting():
        return usual(module, query, key, value, mask, *args, **kwargs)
    on_cpu = query.is_cpu and not planning_for_gpu.get()
    special = args or kwargs.get("dropout") or any(kwargs.get(k) is not None for k in ("position_bias", "softcap"))
    if by_segments and not special and mask is not None and mask.dtype == torch.bool:
        lengths = _lengths(mask, query, key, kwargs.get("sliding_window")) if on_cpu else None
        if lengths is not None:
            return _by_segments(query, key, value, lengths, kwargs.get("scaling")), None
        mask = _additive(mask, compute_dtype(query))
    if by_segments and not special and mask is None and on_cpu and _is_causal(module, query, key, kwargs):
        return _by_segments(query, key, value, [query.shape[2]] * len(query), kwargs.get("scaling")), None
    groups = query.shape[1] // key.shape[1]
    if groups > 1 and mask is None and not shares_keys(query):
        key, value = (t.repeat_interleave(groups, 1) for t in (key, value))
        module = twin(module, num_key_value_groups=1)
    return usual(module, query, key, value, mask, *args, **kwargs)


def _is_causal(module: nn.Module, query: Tensor, key: Tensor, kwargs: dict[str, Any]) -> bool:
    """Whether a call without a mask is causal self-attention without a cache."""
    asked = kwargs.get("is_causal")
    alike = len(query) == len(key) and query.shape[2] == key.shape[2]
    return alike and (getattr(module, "is_causal", False) if asked is None else asked)


def shares_keys(query: Tensor) -> bool:
    """Whether a fused kernel supports grouped-query attention for `query`."""
    return not planning_for_gpu.get() and fuses_grouped_attention(query.device, compute_dtype(query), query.shape[-1])


def _by_segments(query: Tensor, key: Tensor, value: Tensor, lengths: list[int], scale: float | None) -> Tensor:
    """Causal attention within each segment of the flattened batch; [batch, tokens, heads, width]."""
    dtype = compute_dtype(query)
    if dtype in (torch.float32, torch.bfloat16) and max(lengths) <= causal.LONGEST:
        query, key, value = (t.to(dtype) for t in (query, key, value))
        return causal.attend(query, key, value, lengths, query.shape[-1] ** -0.5 if scale is None else scale)
    pieces = (t.transpose(1, 2).flatten(0, 1).split(lengths) for t in (query, key, value))
    attend = partial(F.scaled_dot_product_attention, is_causal=True, scale=scale, enable_gqa=True)
    parts = [attend(*(t[None].transpose(1, 2) for t in qkv)).transpose(1, 2) for qkv in zip(*pieces, strict=True)]
    return torch.cat(parts, 1).view(query.shape[0], query.shape[2], query.shape[1], -1)


def _lengths(mask: Any, query: Tensor, key: Tensor, window: int | None) -> list[int] | None:
    """The lengths of the segments if `mask` means causal attention within each. Found once for all layers."""
    batch, _, tokens, _ = query.shape
    if mask.shape != (batch, 1, tokens, tokens) or len(key) != batch:
        return None
    if is_fake(mask):  # planning on fake tensors: assume the worst case for packed samples
        return [tokens] * batch if window is None or window >= tokens else None
    if not hasattr(mask, "shoal_lengths"):
        place = torch.arange(tokens, device=mask.device)
        begins = F.pad(~mask[:, 0].diagonal(-1, 1, 2), (1, 0), value=True)  # tokens masked from their predecessor
        segment = begins.cumsum(1)
        wanted = (segment[:, :, None] == segment[:, None, :]) & (place[:, None] >= place)
        starts = begins.flatten().nonzero().flatten().tolist()
        pays = len(starts) * _LEAST_MEAN_LENGTH <= batch * tokens and torch.equal(mask[:, 0], wanted)
        mask.shoal_lengths = [b - a for a, b in itertools.pairwise([*starts, batch * tokens])] if pays else None
    return mask.shoal_lengths


def _additive(mask: Any, dtype: torch.dtype) -> Tensor:
    """The additive form of the mask, cached: torch would create and save a copy in every layer."""
    if getattr(getattr(mask, "shoal_additive", None), "dtype", None) != dtype:
        mask.shoal_additive = torch.zeros(mask.shape, dtype=dtype, device=mask.device).masked_fill_(~mask, -torch.inf)
    return mask.shoal_additive
