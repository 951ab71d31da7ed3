"""Rotary position embeddings in the dtype of products. In float32 they would widen every query and key."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from shoal.models.frozen.stored import compute_dtype
from shoal.models.swapping import swap


def install(module: nn.Module) -> None:
    if type(module).__name__.endswith("RotaryEmbedding"):
        swap(module, _Rounded)


class _Rounded(nn.Module):
    def forward(self, *args: Any, **kwargs: Any) -> Any:
        tables = super().forward(*args, **kwargs)
        is_plain = type(tables) is tuple and all(isinstance(t, Tensor) and t.dtype == torch.float32 for t in tables)
        if not is_plain or torch.compiler.is_exporting():
            return tables
        return tuple(table.to(compute_dtype(table)) for table in tables)
