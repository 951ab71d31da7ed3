"""What a Trainer and a plain loop have in common: their rows and their optimizer, in the steps of a run."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from shoal.api.sharing import description
from shoal.api.sharing.member import ShareOptions
from shoal.api.sharing.notes import say
from shoal.api.sharing.rows import Rows, next_shuffle_seed
from shoal.api.sharing.steps import SharedSteps
from shoal.api.sharing.weights import TrainableWeights
from shoal.mixing.group_rule import is_adaptive_optimizer
from shoal.runtime.scripts.messages import Order
from shoal.runtime.scripts.terms import TOTAL_BATCH, Terms
from shoal.utils.text import plural

WARM_UP_STEPS = 4
"""An optimizer that has missed the run's beginning has no moments, and reaches its rate after so many steps."""


class SharedTraining:
    """A script's training, from step `first` to `steps`.

    Raises:
        UserError: the script cannot be shared.
    """

    def __init__(
        self,
        options: ShareOptions,
        model: nn.Module,
        optimizer: Any,
        rows: Rows,
        settings: Terms,
        *,
        first: int,
        steps: int,
    ) -> None:
        weights = TrainableWeights(model, optimizer)
        terms = {
            **description.model_terms(model, weights),
            **description.optimizer_terms(optimizer),
            **settings,
            TOTAL_BATCH: rows.batch,
            **description.data_terms(rows),
            "the number of steps": steps,
        }
        self.steps = SharedSteps(
            options,
            weights,
            terms,
            batch=rows.batch,
            seed=next_shuffle_seed(),
            first=first,
            steps=steps,
            is_adaptive=is_adaptive_optimizer(optimizer),
        )
        self._rows = rows
        self._workers = 1
        self._trained = first
        self._lr_factor = 1.0
        self._is_adaptive = is_adaptive_optimizer(optimizer)
        self._rates: list[Any] = []
        self._hooks = [
            optimizer.register_step_pre_hook(self._scale_rates),
            optimizer.register_step_post_hook(self._restore_rates),
        ]

    def begin(self, step: int) -> list[int] | None:
        """The rows of `step`. They are empty if it is idle, and None if the script takes its own batch."""
        order = self.steps.begin(step)
        self._lr_factor = 1.0
        if order is None:
            self._trained += not self.steps.is_shared
            return [] if self.steps.is_shared else None
        self._lr_factor = order.lr_factor if self._is_adaptive else 1.0
        self._trained += 1
        if self._trained <= step:
            self._lr_factor *= min(1.0, self._trained / WARM_UP_STEPS)
        rows = self._rows.at(order.spans, order.seed)
        self._announce(order, len(rows))
        return rows

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()
        self.steps.close()

    def _announce(self, order: Order, rows: int) -> None:
        if order.workers != self._workers:
            self._workers = order.workers
            share = f"this one takes {rows} of {plural(self._rows.batch, 'row')}"
            text = f"{order.workers} machines train, and {share}" if order.workers > 1 else "this machine trains alone"
            say(f"from step {order.step + 1:,} on, {text}")

    def _scale_rates(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if self._lr_factor != 1.0:
            self._rates = [group["lr"] for group in optimizer.param_groups]
            for group in optimizer.param_groups:
                group["lr"] = group["lr"] * self._lr_factor

    def _restore_rates(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        for group, rate in zip(optimizer.param_groups, self._rates, strict=False):
            group["lr"] = rate
        self._rates = []
