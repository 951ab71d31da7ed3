"""Direct preference optimisation (DPO). The reference is the model itself with its adapter switched off.

For a prompt with a chosen and a rejected answer, the reward of an answer is beta · log(p / p_reference), and the loss
is -log sigmoid(chosen reward - rejected reward).

Source: Rafailov et al., "Direct Preference Optimization", NeurIPS 2023.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from shoal.models import accuracy
from shoal.models.lean.head import Logits, deferring
from shoal.models.losses import logits_of, of_tokens


@dataclass(frozen=True, slots=True)
class PreferenceLoss:
    """The DPO loss, summed over pairs. Its accuracy is the share of pairs whose chosen answer has the higher reward.

    A batch holds inputs and targets, both int64 [B, 2, T] and padded on the right: the chosen conversation, then the
    rejected one. Pipeline stages run the two passes, `reference` and `against`, one after the other.
    """

    beta: float
    reports_accuracy = True

    def __call__(self, model: nn.Module, batch: tuple[Tensor, ...]) -> tuple[Tensor, int]:
        return self.against(model, batch, self.reference(model, batch))

    def reference(self, model: nn.Module, batch: tuple[Tensor, ...]) -> Tensor:
        """The answers' log-probabilities [B, 2] without the adapter."""
        with torch.no_grad(), _adapter_off(model):
            return _log_probabilities(model, batch)

    def against(
        self, model: nn.Module, batch: tuple[Tensor, ...], reference: Tensor | float = 0.0
    ) -> tuple[Tensor, int]:
        """The loss, given the result of `reference`."""
        chosen, rejected = (_log_probabilities(model, batch) - reference).unbind(1)
        accuracy.note(chosen > rejected)
        return -F.logsigmoid(self.beta * (chosen - rejected)).sum(), len(chosen)


def remove_dropout(model: nn.Module) -> None:
    """With dropout the model would differ from its reference at random."""
    for module in model.modules():
        if isinstance(module, nn.Dropout):
            module.p = 0.0


def _log_probabilities(model: nn.Module, batch: tuple[Tensor, ...]) -> Tensor:
    inputs, targets = (tensor.flatten(0, 1) for tensor in batch)
    with deferring(model):
        logits = logits_of(model(inputs))
    if isinstance(logits, Logits) and not logits.is_computed:
        rows = [replace(logits, hidden=hidden) for hidden in logits.hidden.unbind()]
    else:
        rows = logits.unbind()
    return -torch.stack([of_tokens(row, wanted)[0] for row, wanted in zip(rows, targets, strict=True)]).view(-1, 2)


@contextmanager
def _adapter_off(model: nn.Module) -> Iterator[None]:
    """As peft's ``disable_adapter``, which on exit would also unfreeze the factors that Shoal keeps frozen."""
    layers: list[Any] = [module for module in model.modules() if vars(module).get("_disable_adapters") is False]
    for layer in layers:
        layer._disable_adapters = True
    try:
        yield
    finally:
        for layer in layers:
            layer._disable_adapters = False
