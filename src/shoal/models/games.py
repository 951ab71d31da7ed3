"""Adversarial losses: two players in one model, each with its own loss, computed in one forward pass.

A job minimises a single loss. The players' losses are therefore added, and each is detached from the other player's
parameters. The players are submodules, and `frozen` calls one without giving it gradients.
"""

from __future__ import annotations

from typing import Any

import torch.nn.functional as F
from torch import Tensor, nn
from torch.func import functional_call


def frozen(player: nn.Module, *args: Any) -> Any:
    """``player(*args)`` with gradients to `args` but not to the player's parameters. Buffers update as usual."""
    return functional_call(player, {name: p.detach() for name, p in player.named_parameters()}, args)


def adversarial(model: nn.Module, batch: tuple[Tensor, ...]) -> tuple[Tensor, int]:
    """The non-saturating GAN losses of generator and critic, added and summed over samples.

    Args:
        model: has `generator`, noise [B, …] → samples, and `critic`, samples → scores [B] or [B, 1], high if real.
        batch: real samples [B, …] and noise [B, …]. The noise is part of the data so that runs are reproducible.

    Source: Goodfellow et al., "Generative Adversarial Nets", NeurIPS 2014.
    """
    real, noise = batch
    generator, critic = model.get_submodule("generator"), model.get_submodule("critic")
    made = generator(noise)
    critics = F.softplus(-critic(real)).sum() + F.softplus(critic(made.detach())).sum()
    return critics + F.softplus(-frozen(critic, made)).sum(), len(real)
