"""The loss of `TwoTowers`: cross entropy, or FedDTL's reinforcement in the manner of GRPO.

    a_j = the best class for the image's embedding + N(0, sigma^2),  j = 1 … G;    r_j = 1 if it is right, else 0
    A_j = (r_j - mean r) / std r;    rho_j = p(a_j) / p_latest(a_j)
    loss = -mean_j min(rho_j A_j, clip(rho_j, 1 ± epsilon) A_j) + beta KL(p || (p_supervised + p_latest) / 2)

Evaluation always reports the cross entropy.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from shoal.models import accuracy, losses
from shoal.models.clip.towers import TwoTowers


@dataclass(frozen=True, slots=True, kw_only=True)
class Reinforcement:
    """The image adapters of the latest global model and of the last supervised one; G, sigma, epsilon and beta."""

    latest: Mapping[str, Tensor]
    supervised: Mapping[str, Tensor]
    actions: int
    exploration: float
    ratio_clip: float
    kl_weight: float


def loss(model: nn.Module, batch: tuple[Tensor, ...]) -> tuple[Tensor, Tensor]:
    """The summed loss of pixels [B, 3, H, W] and labels [B], and their number."""
    if not (isinstance(model, TwoTowers) and model.training and model.reinforcement and model.anchors is not None):
        return losses.classification(model, batch)
    (pixels, labels), settings, classes = batch, model.reinforcement, model.anchors

    def policy(embeddings: Tensor) -> Tensor:
        return model.logits(embeddings, classes).log_softmax(1)

    with torch.no_grad():
        latest, supervised = (policy(model.embed_images(pixels, one)) for one in (settings.latest, settings.supervised))
    embeddings = model.embed_images(pixels)
    noisy = embeddings.detach()[:, None].repeat(1, settings.actions, 1)
    actions = ((noisy + settings.exploration * torch.randn_like(noisy)) @ classes.T).argmax(2)
    current = policy(embeddings)
    accuracy.note_classes(current, labels)
    return reinforced(current, latest, supervised, actions, labels, settings), labels.new_tensor(len(labels))


loss.reports_accuracy = True  # type: ignore[attr-defined]


def advantages(rewards: Tensor) -> Tensor:
    """Rewards [B, G], standardised within each group; zeros where they are all equal."""
    return (rewards - rewards.mean(1, keepdim=True)) / rewards.std(1, keepdim=True).clamp(min=1e-6)


def reinforced(
    current: Tensor, latest: Tensor, supervised: Tensor, actions: Tensor, labels: Tensor, settings: Reinforcement
) -> Tensor:
    """The summed loss of `actions` [B, G], for three policies' log-probabilities [B, classes]."""
    advantage = advantages((actions == labels[:, None]).to(current.dtype))
    ratio = (current - latest).gather(1, actions).exp()
    clipped = ratio.clamp(1 - settings.ratio_clip, 1 + settings.ratio_clip)
    reference = torch.logaddexp(latest, supervised) - math.log(2)
    divergence = (current.exp() * (current - reference)).sum(1)
    return (settings.kl_weight * divergence - torch.minimum(ratio * advantage, clipped * advantage).mean(1)).sum()
