"""`shoal.share` for a plain training loop."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from itertools import islice
from typing import Any, Self

import torch
from torch import nn

from shoal.api.sharing.member import ShareOptions
from shoal.api.sharing.rows import Rows
from shoal.api.sharing.training import SharedTraining
from shoal.errors import UserError


class SharedLoop:
    """Feeds a plain training loop. It is a context manager, at whose end the script has left the run.

    Attributes:
        step: the number of the step in progress, from 0 on; afterwards, the steps that are done.
    """

    def __init__(
        self,
        options: ShareOptions,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        scheduler: Any,
        steps: int,
        first: int,
    ) -> None:
        if scheduler is None and any("initial_lr" in group for group in optimizer.param_groups):
            problem = "the optimizer has a scheduler, which must also count the steps that others take"
            raise UserError(problem, key="scheduler", hint="pass it to shoal.share")
        if isinstance(scheduler, torch.optim.lr_scheduler.ReduceLROnPlateau):
            raise UserError("ReduceLROnPlateau cannot be shared", key="scheduler", hint="use one that follows the step")
        self._options = options
        self._model = model
        self._optimizer = optimizer
        self._scheduler = scheduler
        self._count = steps
        self._training: SharedTraining | None = None
        self.step = first

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        training = self._training
        self._training = None
        if training is not None:
            steps = training.steps
            try:
                if kind is None and self.step < self._count and not steps.is_over:
                    steps.end(self.step)
                    steps.load_agreed(self.step + 1)
                    steps.stop_early(self.step + 1)
            finally:
                training.close()

    def batches(self, loader: Any) -> Iterator[Any]:
        """This member's batch of each step that it takes part in, for as many epochs of `loader` as the steps need.

        Take one step of the optimizer for each. After the last, the model has the run's final weights.

        Raises:
            UserError: the script cannot be shared, or differs from the host's.
        """
        if self._training is not None:
            raise UserError("this run has its data already", hint="call batches() once; it repeats the epochs itself")
        rows = Rows(loader)
        settings = {"the scheduler": self._scheduler and type(self._scheduler).__name__}
        self._training = training = SharedTraining(
            self._options, self._model, self._optimizer, rows, settings, first=self.step, steps=self._count
        )
        steps = training.steps
        own = _epochs(loader, self.step % len(loader))
        while self.step < self._count:
            leased = training.begin(self.step)
            if steps.is_over:
                return
            if leased is None or leased:
                yield next(own) if leased is None else rows.collated(leased)
            elif self._scheduler is not None:
                with warnings.catch_warnings(action="ignore"):  # that the optimizer has not stepped yet
                    self._scheduler.step()
            steps.end(self.step)
            self.step += 1
        steps.load_agreed(self.step)


def _epochs(loader: Any, skipped: int) -> Iterator[Any]:
    yield from islice(loader, skipped, None)
    while True:
        yield from loader
