"""Miniature models of published architectures, with seeded weights."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from shoal.models import hugging_face
from shoal.models.adapters import lora
from shoal.models.losses import IGNORE, next_token

VOCAB = 150
_LLAMA = {"hidden_size": 64, "intermediate_size": 96, "num_attention_heads": 4, "num_key_value_heads": 2}
_EXPERTS = {**_LLAMA, "num_experts_per_tok": 2}
_CONFIGS: dict[str, dict[str, Any]] = {
    "llama": {**_LLAMA, "tie_word_embeddings": True},
    "gpt2": {"n_embd": 64, "n_head": 4, "resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0},
    "gemma2": {**_LLAMA, "hidden_size": 80, "head_dim": 16, "final_logit_softcapping": 0.5},
    "granite": {**_LLAMA, "logits_scaling": 0.25},
    "qwen3": {**_LLAMA, "head_dim": 16},
    "lfm2": {**_LLAMA, "layer_types": ["conv", "full_attention"], "block_auto_adjust_ff_dim": False},
    "falcon": {"hidden_size": 64, "num_attention_heads": 4},
    "mixtral": {**_EXPERTS, "num_local_experts": 4},
    "qwen3_moe": {**_EXPERTS, "num_experts": 4, "moe_intermediate_size": 96},
    "olmoe": {**_EXPERTS, "num_experts": 4},
    "gpt_oss": {**_EXPERTS, "num_local_experts": 4, "head_dim": 16, "layer_types": ["full_attention"] * 2},
    "qwen3_5_moe_text": {"hidden_size": 64, "num_attention_heads": 4, "num_key_value_heads": 2},
    "mamba": {"hidden_size": 64, "state_size": 4},
}
_IDS = torch.randint(VOCAB, (2, 13), generator=torch.Generator().manual_seed(0))
BATCH = (_IDS[:, :-1], _IDS[:, 1:].masked_fill(torch.arange(12) % 5 == 1, IGNORE))


def miniature(family: str, vocab: int = VOCAB, **config: Any) -> nn.Module:
    torch.manual_seed(0)
    config = {"num_hidden_layers": 2, **_CONFIGS.get(family, _LLAMA), **config}
    model = hugging_face.causal(family, vocab, 32, **config)
    for parameter in model.parameters():
        parameter.data.add_(torch.randn_like(parameter), alpha=0.05)
    return model


def adapted(
    family: str, dtype: torch.dtype = torch.float32, *, widen: bool = False, dropout: float = 0.0, **config: Any
) -> nn.Module:
    """With trained adapters, on any experts too. Its frozen weights are rounded to `dtype`, and perhaps widened."""
    model = miniature(family, **config)
    frozen = list(model.parameters())
    targets = ["in_proj", "x_proj"] if family == "mamba" else None
    model = lora.adapt(model, rank=4, alpha=8.0, dropout=dropout, targets=targets, freeze_a=False, experts=True)
    for parameter in frozen:
        parameter.data = parameter.data.to(dtype).to(torch.float32 if widen else dtype)
    for factor in lora.factors(model)["B"]:
        nn.init.normal_(factor, std=0.05)
    return model


def loss_and_gradients(model: nn.Module, batch: tuple[Tensor, ...] = BATCH) -> dict[str, Tensor]:
    torch.manual_seed(1)
    model.zero_grad()
    total, count = next_token(model, batch)
    (total / count).backward()
    return {"loss": total.detach() / count, **{n: p.grad for n, p in model.named_parameters() if p.grad is not None}}


def saved_by(model: nn.Module, run: Callable[[], object]) -> list[Tensor]:
    """The tensors that `run` saves for the backward pass, each piece of memory once and without parameters."""
    saved: list[Tensor] = []
    with torch.autograd.graph.saved_tensors_hooks(lambda t: saved.append(t) or t.detach(), lambda t: t):
        run()
    lasting = {p.untyped_storage().data_ptr() for p in model.parameters()}
    return list({at: t for t in saved if (at := t.untyped_storage().data_ptr()) not in lasting}.values())
