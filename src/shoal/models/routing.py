"""The load-balancing loss of a Hugging Face mixture of experts, where its configuration asks for one."""

from __future__ import annotations

import sys
from typing import Any

from torch import Tensor, nn


def is_balanced(config: Any) -> bool:
    """Whether transformers adds the loss to that of a model with this configuration."""
    text = config.get_text_config() if hasattr(config, "get_text_config") else config
    return bool(getattr(text, "output_router_logits", False) and getattr(text, "router_aux_loss_coef", 0))


def balancing_loss(model: nn.Module, output: Any, targets: Tensor) -> Tensor | None:
    """The weighted loss of a training pass over one micro-batch; None if the model has none.

    Args:
        targets: [B, T], negative where there is none. Positions after a window's last are padding, and left out.
    """
    config: Any = getattr(model, "config", None)
    if not model.training or getattr(output, "aux_loss", None) is None or not is_balanced(config):
        return None
    base, loss = getattr(model, "get_base_model", lambda: model)(), output.aux_loss
    compute = getattr(sys.modules[type(base).__module__], "load_balancing_loss_func", None)
    if compute is not None and hasattr(base, "num_experts") and hasattr(base, "num_experts_per_tok"):
        tokens = (targets >= 0).flip(1).cumsum(1).flip(1) > 0
        tokens = tokens | ~tokens.any()  # the loss of nothing is not a number
        loss = compute(output.router_logits, base.num_experts, base.num_experts_per_tok, tokens)
    return config.get_text_config().router_aux_loss_coef * loss
