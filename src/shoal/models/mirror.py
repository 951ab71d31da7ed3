"""The model and the data of a run whose members are users' own scripts (`shoal.share`).

A worker of such a run only mirrors the weights that its script trains. The script has the real model and data.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset


class Mirror(nn.Module):
    """All trainable parameters of a script, as one vector of `size` elements.

    Args:
        is_adapter: they are the smaller part of the script's model.
        terms: what the members' scripts must have in common; see `shoal.shared_scripts.terms`.
        seed: of the order of the rows, for scripts whose sampler has none.
        is_adaptive: the script's optimizer normalises the gradient, so its groups use outer momentum.
    """

    def __init__(self, size: int, is_adapter: bool, terms: str, seed: int, is_adaptive: bool = False) -> None:
        super().__init__()
        self.weights = nn.Parameter(torch.zeros(size))


def loss(model: Mirror, batch: tuple[Tensor, ...]) -> tuple[Tensor, int]:
    """Zero. Planning and the last evaluation need a loss, but only the scripts know the real one."""
    return 0.0 * model.weights[0] * batch[0].sum(), len(batch[0])


def rows(count: int) -> TensorDataset:
    return TensorDataset(torch.ones(count))
