"""The model of ``shoal pretrain``: the stock LFM2 of transformers, initialised for training from scratch with Muon."""

from __future__ import annotations

from typing import Any

from torch import nn

from shoal.models import short_convolution
from shoal.models.hugging_face import causal

EMBEDDING_STD = 0.8
HEAD_STD = 0.001
"""The first predictions are almost uniform."""
MLP_GAIN = 0.5
MLP_INPUTS = ("w1", "w3", "gate_proj", "up_proj")
OUTPUT_PROJECTIONS = ("out_proj", "w2", "o_proj", "down_proj")
"""They begin at zero, so every block begins as the identity."""
ROPE_THETA = 10_000.0


def lfm2(vocab: int = 256, sequence: int = 128, num_hidden_layers: int = 2, **config: Any) -> nn.Module:
    """An LFM2 language model with an untied head, whose layers take turns at convolution and attention. Arguments and
    errors are those of `causal`."""
    defaults = {
        "num_hidden_layers": num_hidden_layers,
        "layer_types": [(short_convolution.LAYER_TYPE, "full_attention")[k % 2] for k in range(num_hidden_layers)],
        "tie_word_embeddings": False,
        "block_auto_adjust_ff_dim": False,  # it would change the MLP's width
        "rope_parameters": {"rope_type": "default", "rope_theta": ROPE_THETA},
    }
    return _initialised(causal("lfm2", vocab, sequence, **(defaults | config)))


def qwen3(vocab: int = 256, sequence: int = 128, **config: Any) -> nn.Module:
    """The same with attention in every layer, which stored jobs name."""
    return _initialised(causal("qwen3", vocab, sequence, **{"tie_word_embeddings": False, **config}))


def _initialised(model: nn.Module) -> nn.Module:
    for path, module in model.named_modules():
        name = path.rpartition(".")[2]
        if isinstance(module, nn.Embedding):
            nn.init.normal_(module.weight, std=EMBEDDING_STD)
        elif name == "lm_head" and isinstance(module, nn.Linear):
            nn.init.normal_(module.weight, std=HEAD_STD)
        elif name in OUTPUT_PROJECTIONS and isinstance(module, nn.Linear):
            nn.init.zeros_(module.weight)
        elif isinstance(module, nn.Linear | nn.Conv1d):
            gain = MLP_GAIN if name in MLP_INPUTS else 1.0
            nn.init.normal_(module.weight, std=gain * module.weight.shape[1:].numel() ** -0.5)
    return model
