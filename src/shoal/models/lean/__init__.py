"""A faster training step that saves fewer activations, for models of the Hugging Face library. Offloading and lean
optimizer state are in `shoal.memory`.

A module gets a fused forward pass only if it is shown to compute what the fused one does. It keeps its parameters and
hooks, and runs its own forward pass under ``torch.export`` and wherever a condition of the fused one does not hold.
"""

from __future__ import annotations

import torch
from torch import nn

from shoal.models.lean import adapter, attention, gated, head, norm, rotary


def apply(model: nn.Module, *, fused: bool = True, labelled: float = 1.0, fastest: bool = False) -> None:
    """Change `model` in place.

    Args:
        fused: False only keeps attention on CUDA from storing its score matrices.
        labelled: the share of positions that the head is expected to compute, for planners.
        fastest: with `fused`, prefer time to memory and precision, as suits training all weights from scratch. Under
            autocast, norms and rotary embeddings then give 16 bits too.
    """
    has_full_windows = fused and fastest and labelled == 1
    attention.install(model, by_segments=fused, by_windows=has_full_windows)
    if fused:
        head.install(model, labelled, in_one_pass=has_full_windows)
        for module in model.modules():
            adapter.install(module)
            gated.install(module)
            norm.install(module, rounded=fastest)
            if fastest:
                rotary.install(module)
            if fastest and type(module).__name__.endswith("DecoderLayer"):
                module.register_forward_hook(_release_casts)


def _release_casts(*_: object) -> None:
    """Autocast would hold the 16-bit copies of all weights until the pass ends, even those of checkpointed blocks."""
    torch.clear_autocast_cache()
