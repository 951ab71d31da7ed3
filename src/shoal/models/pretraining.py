"""The model of ``shoal pretrain``: the stock Qwen3 of transformers, initialised for training from scratch with Muon."""

from __future__ import annotations

from typing import Any

from torch import nn

from shoal.models.hugging_face import causal

EMBEDDING_STD = 0.8
HEAD_STD = 0.001
"""The first predictions are almost uniform."""
MLP_GAIN = 0.5
OUTPUT_PROJECTIONS = ("o_proj", "down_proj")
"""They begin at zero, so every block begins as the identity."""


def qwen3(vocab: int = 256, sequence: int = 128, **config: Any) -> nn.Module:
    """A Qwen3 language model with an untied head. Arguments and errors are those of `causal`."""
    model = causal("qwen3", vocab, sequence, **{"tie_word_embeddings": False, **config})
    for name, module in model.named_modules():
        if isinstance(module, nn.Embedding):
            nn.init.normal_(module.weight, std=EMBEDDING_STD)
        elif isinstance(module, nn.Linear):
            _initialise(name, module)
    return model


def _initialise(name: str, layer: nn.Linear) -> None:
    if name == "lm_head":
        nn.init.normal_(layer.weight, std=HEAD_STD)
    elif name.endswith(OUTPUT_PROJECTIONS):
        nn.init.zeros_(layer.weight)
    else:
        gain = MLP_GAIN if ".mlp." in name else 1.0
        nn.init.normal_(layer.weight, std=gain * layer.in_features**-0.5)
