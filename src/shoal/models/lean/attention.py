"""Attention that avoids the slow paths of ``scaled_dot_product_attention``.

Samples packed into one window come with a block-diagonal mask. A CPU would compute every masked score, and MPS would
also store it, so each sample is attended on its own instead. On CUDA only the 16-bit flash kernel has a form for packed
samples, and shares keys among query heads. Without it the keys are repeated for the memory-efficient kernel, since the
other choice is the math kernel, which stores all scores.
"""

from __future__ import annotations

import itertools
import threading  # noqa: TID251 - only for a lock
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from shoal.devices import kernels
from shoal.devices.hardware import stores_attention_scores
from shoal.devices.kernels import planning_for_gpu
from shoal.devices.torch_private import is_fake
from shoal.hub.transformers_private import attention_implementation
from shoal.models.frozen.stored import compute_dtype
from shoal.models.lean import causal, windows
from shoal.models.lean._common import twin
from shoal.models.swapping import swap
from shoal.tensors.storage import mark_derived

_LEAST_MEAN_LENGTH = 16
"""Minimum mean length of a window's samples. Below it, the extra calls cost more than the masked scores."""


def install(model: nn.Module, *, by_segments: bool, by_windows: bool = False) -> None:
    for module in model.modules():
        if "Attention" in type(module).__name__ and attention_implementation(getattr(module, "config", None)):
            module.shoal_segments = by_segments  # type: ignore[assignment]
            module.shoal_windows = by_windows  # type: ignore[assignment]
            swap(module, _Substituting)


class _Substitution:
    """A context in which transformers finds `_attend` as "sdpa", the name that models test for. Threads may overlap in
    it. Unmarked modules keep the library's implementation."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._users = 0
        self._usual: Any = None

    def __enter__(self) -> None:
        with self._lock:
            if not self._users:
                self._usual = _functions()["sdpa"]
                _functions()["sdpa"] = partial(_attend, self._usual)
            self._users += 1

    def __exit__(self, *error: object) -> None:
        with self._lock:
            self._users -= 1
            if not self._users:
                del _functions()["sdpa"]  # uncovers the registered function
                if _functions()["sdpa"] is not self._usual:
                    _functions()["sdpa"] = self._usual


_SUBSTITUTION = _Substitution()


@cache
def _functions() -> Any:
    from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

    return ALL_ATTENTION_FUNCTIONS


class _Substituting(nn.Module):
    def forward(self, *args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling():  # it cannot trace a lock, and chooses kernels itself
            return super().forward(*args, **kwargs)
        with _SUBSTITUTION:
            return super().forward(*args, **kwargs)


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
    is_planned = mask is not None and is_fake(mask) and getattr(module, "shoal_windows", False)
    if is_planned and kwargs.get("sliding_window") is None and _is_causal(module, query, key, kwargs):
        mask = None  # transformers omits it for real windows only
    if by_segments and not special and mask is not None and mask.dtype == torch.bool:
        width = query.shape[-1]
        kernel = kernels.variable_length_attention(query.device, compute_dtype(query), width)
        kernel = kernel if value.shape[-1] == width else None
        splits = on_cpu or kernel is not None or stores_attention_scores(query.device.type)
        lengths = _lengths(mask, query, key, kwargs.get("sliding_window")) if splits else None
        if lengths is not None and kernel is not None:
            return _in_one_kernel(kernel, query, key, value, mask, kwargs.get("scaling")), None
        if lengths is not None:
            return _by_segments(query, key, value, lengths, kwargs.get("scaling")), None
        mask = _additive(mask, compute_dtype(query))
    if by_segments and not special and mask is None and on_cpu and _is_causal(module, query, key, kwargs):
        return _by_windows(module, query, key, value, kwargs.get("scaling")), None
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
    return not planning_for_gpu.get() and kernels.fuses_grouped_attention(
        query.device, compute_dtype(query), query.shape[-1]
    )


def _by_windows(module: Any, query: Tensor, key: Tensor, value: Tensor, scale: float | None) -> Tensor:
    """Causal attention within each row of the batch, on a CPU; [batch, tokens, heads, width]."""
    dtype = compute_dtype(query)
    tokens = query.shape[2]
    if not getattr(module, "shoal_windows", False) or dtype == torch.float16 or tokens > windows.LONGEST:
        return _by_segments(query, key, value, [tokens] * len(query), scale)
    factor: float = query.shape[-1] ** -0.5 if scale is None else scale
    return windows.attend(query.to(dtype), key.to(dtype), value.to(dtype), factor)


def _by_segments(query: Tensor, key: Tensor, value: Tensor, lengths: list[int], scale: float | None) -> Tensor:
    """Causal attention within each segment of the flattened batch; [batch, tokens, heads, width]."""
    dtype = compute_dtype(query)
    if query.is_cpu and dtype in (torch.float32, torch.bfloat16) and max(lengths) <= causal.LONGEST:
        query, key, value = (t.to(dtype) for t in (query, key, value))
        return causal.attend(query, key, value, lengths, query.shape[-1] ** -0.5 if scale is None else scale)
    pieces = (t.transpose(1, 2).flatten(0, 1).split(lengths) for t in (query, key, value))
    parts = [_segment(qkv, scale, query.shape[2]) for qkv in zip(*pieces, strict=True)]
    return torch.cat(parts, 1).view(query.shape[0], query.shape[2], query.shape[1], -1)


def _segment(qkv: Sequence[Tensor], scale: float | None, longest: int) -> Tensor:
    """Causal attention on [tokens, heads, width], which padding at the end cannot affect."""
    length = len(qkv[0])
    if padding := min(longest, kernels.rounded_rows(qkv[0].device, length)) - length:
        qkv = [F.pad(t, (0, 0, 0, 0, 0, padding)) for t in qkv]
    query, key, value = (t[None].transpose(1, 2) for t in qkv)
    attended = F.scaled_dot_product_attention(query, key, value, is_causal=True, scale=scale, enable_gqa=True)
    return (attended[:, :, :length] if padding else attended).transpose(1, 2)


def _in_one_kernel(
    kernel: Callable[..., Tensor], query: Tensor, key: Tensor, value: Tensor, mask: Any, scale: float | None
) -> Tensor:
    """As `_by_segments`, for a `mask` that has been given its `_lengths`."""
    if not hasattr(mask, "shoal_offsets"):
        offsets = [*itertools.accumulate(mask.shoal_lengths, initial=0)]
        mask.shoal_offsets = torch.tensor(offsets, dtype=torch.int32).to(query.device)
    longest = max(mask.shoal_lengths)
    rows = (t.to(compute_dtype(query)).transpose(1, 2).flatten(0, 1) for t in (query, key, value))
    attended = kernel(*rows, mask.shoal_offsets, mask.shoal_offsets, longest, longest, scale=scale)
    return attended.unflatten(0, (query.shape[0], query.shape[2]))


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
        mark_derived(mask.shoal_additive, mask)
    return mask.shoal_additive
