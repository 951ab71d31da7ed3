"""`shoal.share` for a plain training loop."""

from __future__ import annotations

import inspect
from collections.abc import Generator, Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from itertools import islice
from typing import Any, Self

import torch
from torch import nn

from shoal.api.sharing.callers import Caller
from shoal.api.sharing.divisibility import DivisionTest
from shoal.api.sharing.member import ShareOptions
from shoal.api.sharing.notes import say
from shoal.api.sharing.optimizer import Schedule, rehearsal, unwrapped
from shoal.api.sharing.reader import is_prepared
from shoal.api.sharing.rows import Division, Rows
from shoal.api.sharing.training import Lease, SharedTraining
from shoal.errors import UserError


@dataclass(frozen=True, slots=True, kw_only=True)
class Length:
    """The arguments of `shoal.share` that say how long a loop is. It has either `steps` or `epochs`."""

    steps: int | None
    epochs: int | None
    accumulation: int | None
    first_step: int


class SharedLoop:
    """Feeds a plain training loop. It is a context manager, at whose end the script has left the run.

    Attributes:
        step: the number of the step in progress, from 0 on; afterwards, the steps that are done.
    """

    def __init__(self, options: ShareOptions, model: nn.Module, optimizer: Any, scheduler: Any, length: Length) -> None:
        self._optimizer = unwrapped(optimizer)
        self._schedule = Schedule(scheduler, self._optimizer)
        if scheduler is None and any("initial_lr" in group for group in optimizer.param_groups):
            problem = "the optimizer has a scheduler, which must also count the steps that others take"
            raise UserError(problem, key="scheduler", hint="pass it to shoal.share")
        if isinstance(self._schedule.scheduler, torch.optim.lr_scheduler.ReduceLROnPlateau):
            raise UserError("ReduceLROnPlateau cannot be shared", key="scheduler", hint="use one that follows the step")
        self._options = options
        self._model = model
        self._length = length
        self._prepared_accumulation = getattr(getattr(optimizer, "gradient_state", None), "num_steps", 1)
        self._caller: Caller | None = None
        self._training: SharedTraining | None = None
        self._testing = ExitStack()
        """Ends the `DivisionTest`, if the script has only looked at a batch of it."""
        self._count = 0
        self._place = 0
        """That of `step` in the script's epoch."""
        self._is_pending = False
        """Whether the loop has taken batches for `step`, which has not ended yet."""
        self._has_updated = False
        self._has_left = False
        self.step = length.first_step

    def __enter__(self) -> Self:
        self._caller = Caller(inspect.stack(0)[1].frame)
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._caller = None
        self.leave(has_failed=kind is not None)

    @property
    def is_done(self) -> bool:
        """Whether the loop has taken its last step, or has left the run."""
        return self._has_left or 0 < self._count <= self.step

    def batches(self, loader: Any) -> Iterator[Any]:
        """This member's batches of `loader`. After the last step, the model has the run's final weights.

        They are those of one epoch if the loop was given its `epochs`, or if the call is inside a ``for`` statement.
        Otherwise they are those of all steps.

        Raises:
            UserError: the script cannot be shared, or differs from the host's.
        """
        if self.is_done:
            say(f"the run has ended after step {self.step:,}; for a loop over epochs, pass epochs= to shoal.share")
            return iter(())
        if self._length.epochs is not None or (self._caller is not None and self._caller.is_repeating()):
            return self.epoch(loader)
        return self._all_epochs(loader)

    def epoch(self, loader: Any, *, ends_itself: bool = False) -> Iterator[Any]:
        """This member's batches of the next epoch. Afterwards the model has the weights that all members have.

        Args:
            ends_itself: no context manager surrounds the loop, so the run ends with the optimizer's last step.
        """
        training = yield from self._started(loader)
        if ends_itself:
            training.optimizer.after_step = self._end_if_last
        try:
            yield from self._steps_of_epoch(training, has_dry_steps=True)
            if self.step < self._count:
                training.steps.load_agreed(self.step)
        except GeneratorExit:
            if ends_itself:
                self._end_if_last()
            raise
        except BaseException:
            self.leave(has_failed=True)
            raise
        finally:
            if self.is_done:
                self.leave()

    def after_end(self, loader: Any) -> Iterator[Any]:
        """The batches of `loader` itself, once the loop `is_done`.

        Raises:
            UserError: a friend's optimizer steps on them, so its model would no longer be the host's.
        """
        ended = f"the run has ended after step {self.step:,}"
        if self._options.invitation is None:
            say(f"{ended}, so any further training is this machine's own")
            yield from loader
            return

        def refuse(*_: object) -> None:
            hint = "give shoal.share all of the loop's epochs or steps, in every member's script"
            raise UserError(f"{ended}, but the loop trains on, so only the host can finish the model", hint=hint)

        with self._optimizer.register_step_pre_hook(refuse):
            yield from loader

    def leave(self, *, has_failed: bool = False) -> None:
        """Leave the run. Unless the script `has_failed`, a host that is not done ends it for all."""
        self._testing.close()
        training = self._training
        if training is None:
            return
        try:
            if not has_failed:
                self._end_pending()
                if self.step < self._count and not training.steps.is_over:
                    say(f"the loop has ended after {self.step:,} of {self._count:,} steps")
                    training.steps.load_agreed(self.step)
                    training.stop_early(self.step)
        finally:
            self._training = None
            self._has_left = True
            training.close()

    def _started(self, loader: Any) -> Generator[Any, None, SharedTraining]:
        """A friend's loop first gets the batches of its `DivisionTest`, which are no steps."""
        self._testing.close()
        if self._training is not None:
            self._end_pending()
            return self._training
        length = self._length
        rows = self._rows(loader)
        count = length.steps or (length.epochs or 0) * rows.steps_per_epoch
        if self.step >= count:
            raise UserError(f"the loop has only {count:,} steps", key="first_step", value=self.step)
        scheduler = self._schedule.scheduler
        settings = {"the trainer": "a plain loop", "the scheduler": scheduler and type(scheduler).__name__}
        training = SharedTraining(
            self._options, self._model, self._optimizer, rows, settings, first=self.step, steps=count, has_copies=True
        )
        test = DivisionTest(rows, training.weights)
        if not training.is_host:
            yield from self._testing.enter_context(closing(self._tested(rows, test)))
        training.join(is_divisible=test.is_passed)
        self._training = training
        self._count = count
        self._place = self.step % rows.steps_per_epoch
        return training

    def _tested(self, rows: Rows, test: DivisionTest) -> Generator[Any]:
        """A loop that counts its batches gets each as often as a step needs."""
        count = rows.accumulation if rows.division is Division.EACH_MICRO_BATCH else 1
        with closing(test.batches()) as batches:
            for batch in batches:
                with rehearsal(self._optimizer, self._schedule.scheduler):
                    yield from self._leased(rows, Lease([batch] * count, [1] * count))

    def _rows(self, loader: Any) -> Rows:
        """Only Accelerate's accumulation can be told to end a step after fewer micro-batches."""
        accumulation = self._length.accumulation or self._prepared_accumulation
        state = loader.gradient_state if is_prepared(loader) else None
        can_shorten = state is not None and state.sync_with_dataloader and state.num_steps == accumulation
        is_counted = accumulation > 1 and not can_shorten
        return Rows(loader, accumulation, Division.EACH_MICRO_BATCH if is_counted else Division.MICRO_BATCHES)

    def _all_epochs(self, loader: Any) -> Iterator[Any]:
        training = yield from self._started(loader)
        while self.step < self._count and not training.steps.is_over:
            yield from self._steps_of_epoch(training, has_dry_steps=False)

    def _steps_of_epoch(self, training: SharedTraining, *, has_dry_steps: bool) -> Iterator[Any]:
        """With `has_dry_steps`, the loop's body also runs in some idle steps, without effect on the weights: once to
        show how it advances its scheduler, and once in an epoch, since what follows may need its variables."""
        rows = training.rows
        places = range(self._place, min(rows.steps_per_epoch, self._place + self._count - self.step))
        own: Iterator[Any] | None = None
        has_run = False
        for place in places:
            lease = training.begin(self.step)
            if training.steps.is_over and not has_dry_steps:
                training.compare(self.step)
                return
            is_needed = not self._schedule.is_known or (place == places[-1] and not has_run)
            if lease is not None and not lease.batches and has_dry_steps and (is_needed or self._is_last):
                lease = training.dry_step(self.step)
            if lease is not None and not lease.batches:
                self._schedule.pass_step()
                self._end_step(training)
                continue
            has_run = True
            self._place = place
            self._is_pending = True
            self._schedule.begin()
            if lease is None:
                own = own or islice(rows.loader, place * rows.accumulation, None)
                yield from islice(own, rows.accumulation)
            else:
                own = None
                with closing(self._leased(rows, lease)) as batches:
                    yield from batches
            if self._is_pending:
                self._check_update(training)
                self._end_step(training)
        self._place = 0
        if own is not None and places.stop == rows.steps_per_epoch:
            next(own, None)  # loaders and samplers count an epoch when they are exhausted

    def _leased(self, rows: Rows, lease: Lease) -> Generator[Any]:
        """The batches of `lease`. The script divides each loss by its own number of micro-batches, so hooks weight the
        gradients by their rows instead."""
        loader = rows.loader
        parameters = [each for group in self._optimizer.param_groups for each in group["params"] if each.requires_grad]
        for number, (batch, size) in enumerate(zip(lease.batches, lease.sizes, strict=True), 1):
            weight = rows.micro_count(self.step) * size / sum(lease.sizes)
            with ExitStack() as changes:
                for parameter in parameters if weight != 1.0 else ():
                    changes.enter_context(parameter.register_hook(lambda gradient, weight=weight: gradient * weight))
                if is_prepared(loader) and rows.division is Division.MICRO_BATCHES:
                    loader.begin()
                    changes.callback(loader.end)
                    loader.remainder = -1
                    loader.end_of_dataloader = number == len(lease.batches)  # Accelerate then steps the optimizer
                yield batch
        if not lease.counts:
            self._optimizer.zero_grad()

    def _check_update(self, training: SharedTraining) -> None:
        """Refuse a loop whose first step has left finite gradients unused. A loss scaler skips only infinite ones."""
        rows = training.rows
        if training.optimizer.rates is not None:
            self._has_updated = True
            self._schedule.end()
        if self._has_updated or rows.micro_count(self.step) < rows.accumulation:
            return
        gradients = [each.grad for each in self._model.parameters() if each.grad is not None]
        norm = float(sum(gradient.abs().float().sum().cpu() for gradient in gradients))
        if 0.0 < norm < float("inf"):
            problem = "the optimizer has not stepped after the batches of a step"
            hint = "pass the number of batches that the loop accumulates to shoal.share"
            raise UserError(problem, key="accumulation", value=rows.accumulation, hint=hint)

    @property
    def _is_last(self) -> bool:
        return self.step + 1 == self._count

    def _end_pending(self) -> None:
        """End the step in which the loop was left, unless the script has only looked at its batch."""
        if self._training is not None and self._is_pending and self._training.optimizer.rates is not None:
            self._end_step(self._training)
            self._place = 0
        self._is_pending = False

    def _end_if_last(self) -> None:
        if self._training is not None and self._is_pending and self._is_last:
            training = self._training
            self._end_step(training)
            training.leave()

    def _end_step(self, training: SharedTraining) -> None:
        self._is_pending = False
        training.end(self.step)
        self.step += 1
        if self.step == self._count:
            training.steps.load_agreed(self.step)
            training.compare(self.step)
