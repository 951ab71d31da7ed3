"""Direct preference optimisation (DPO): prefer the chosen answer of a prompt to the rejected one.

The reward of an answer is ``model.dpo_beta`` · log(p / p_reference), and the loss is -log sigmoid(chosen reward -
rejected reward). The reference is the model itself with its adapter switched off.

Source: Rafailov et al., "Direct Preference Optimization", NeurIPS 2023.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from shoal.data import Corpus
from shoal.data.tasks.store import Sequences
from shoal.errors import UserError
from shoal.hub.transformers_private import adapter_off
from shoal.models import accuracy
from shoal.models.build import Loss
from shoal.models.generation.prefix_tree import log_probabilities, trees_if_faster
from shoal.models.losses import ReferenceLoss
from shoal.tasks import _corpora
from shoal.tasks._base import Batch, Question
from shoal.tasks._families import Policy, Questions


class Dpo(Policy):
    purpose = "prefer the chosen answer to the rejected one"
    keys = ("dpo_beta",)
    sample_name = "pair"
    accuracy_name = "reward accuracy"
    accuracy_meaning = "of pairs have the higher reward for the chosen answer"

    def corpus(self) -> Corpus:
        return _corpora.sequences(self.job, "dpo")

    def default_loss(self) -> Loss:
        model = self.job.model
        if model.adapt.name == "none":
            problem = "DPO needs an adapter, because its reference is the model with the adapter switched off"
            hint = 'write model.adapt.name = "lora"; to learn only the chosen answers, write task = "causal-lm"'
            hint += ' and data.fields = ["prompt", "chosen"]'
            raise UserError(problem, key="model.task", value=self.name, hint=hint)
        if model.local.wanted:
            raise UserError("DPO cannot train with local losses", key="model.local", hint="leave it out")
        return PreferenceLoss(model.dpo_beta)

    def questions(self, dataset: Any) -> Sequence[Question | None]:
        def read(index: int) -> Question:
            prompt, chosen, _ = dataset[index]
            return prompt.tolist(), chosen[len(prompt) :].tolist()

        return Questions(len(dataset), read) if isinstance(dataset, Sequences) else ()

    def optimised(self, batch: Batch) -> Batch:
        return (*batch, *trees_if_faster(*batch)) if self.shares_prefixes else batch

    def learning_rate(self, width: int | None, *, adapter: bool) -> tuple[float, str]:
        rate, reason = super().learning_rate(width, adapter=adapter)
        return rate / 10, reason


@dataclass(frozen=True, slots=True)
class PreferenceLoss(ReferenceLoss):
    """The DPO loss, summed over pairs. Its accuracy is the share of pairs whose chosen answer has the higher reward.

    A batch holds inputs and targets, both int64 [B, 2, T] and padded on the right: the chosen conversation, then the
    rejected one. Their prefix trees may follow.
    """

    beta: float
    name = "DPO"
    reports_accuracy = True

    def reference(self, model: nn.Module, batch: tuple[Tensor, ...]) -> Tensor:
        """The answers' log-probabilities [B, 2] without the adapter."""
        with torch.no_grad(), adapter_off(model):
            return _log_probabilities(model, batch)

    def against(
        self, model: nn.Module, batch: tuple[Tensor, ...], reference: Tensor | float = 0.0
    ) -> tuple[Tensor, int]:
        chosen, rejected = (_log_probabilities(model, batch) - reference).unbind(1)
        accuracy.note(chosen > rejected)
        return -F.logsigmoid(self.beta * (chosen - rejected)).sum(), len(chosen)


def _log_probabilities(model: nn.Module, batch: tuple[Tensor, ...]) -> Tensor:
    inputs, targets, *trees = batch
    return log_probabilities(model, inputs, targets, trees).sum(-1)


strategy = Dpo
