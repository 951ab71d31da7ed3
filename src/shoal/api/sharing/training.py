"""What a Trainer and a plain loop have in common: their batches, optimizer and state, in the steps of a run."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from torch import nn

from shoal.api.sharing import description
from shoal.api.sharing.isolation import next_shuffle_seed
from shoal.api.sharing.member import ShareOptions
from shoal.api.sharing.notes import say
from shoal.api.sharing.optimizer import SteeredOptimizer
from shoal.api.sharing.reader import BatchReader, check_batches
from shoal.api.sharing.reports import Head, Report, by_seniority
from shoal.api.sharing.rows import Division, MicroBatches, Rows
from shoal.api.sharing.state import OtherState
from shoal.api.sharing.steps import SharedSteps
from shoal.api.sharing.weights import TrainableWeights
from shoal.mixing.group_rule import is_adaptive_optimizer
from shoal.runtime.scripts.messages import Order
from shoal.runtime.scripts.terms import TOTAL_BATCH, Terms
from shoal.utils.text import plural

WARM_UP_STEPS = 4
"""An optimizer that has missed the run's beginning has no moments, and reaches its rate after so many steps."""
REPORT_STEPS = 8
"""The others' reports of a step are looked for during so many steps."""
DIVIDED = "the members divide each batch, which changes a loss that is a sum or that compares the rows of a batch"


@dataclass(frozen=True, slots=True)
class Lease:
    """A member's part of a step. It is empty if the step is idle.

    Attributes:
        batches, sizes: the collated micro-batches, and the rows in each.
        counts: it changes the run's weights. Otherwise it only measures the script, or lets its loop run once.
    """

    batches: list[Any] = field(default_factory=list)
    sizes: list[int] = field(default_factory=list)
    counts: bool = False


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
        terms = {**description.model_terms(model, weights), **description.optimizer_terms(optimizer)}
        check_batches(rows)
        terms |= {TOTAL_BATCH: rows.batch, **settings, **description.data_terms(rows), "the number of steps": steps}
        self.rows = rows
        self._reader = BatchReader(rows.loader)
        self._state = OtherState(model, optimizer, weights)
        self._is_host = options.invitation is None
        self._count = steps
        self._order: Order | None = None
        self._workers = 1
        self._has_new_members = False
        self._has_divided = False
        self._trained = first
        self._awaited: dict[int, Head] = {}
        """This script's reports of the recent steps for which no other has come."""
        self._reported_at: int | None = None
        self._compared_at: int | None = None
        self.steps = SharedSteps(
            options,
            weights,
            terms,
            batch=rows.positions,
            seed=next_shuffle_seed(),
            first=first,
            steps=steps,
            is_adaptive=is_adaptive_optimizer(optimizer),
        )
        self.optimizer = SteeredOptimizer(optimizer)

    def begin(self, step: int) -> Lease | None:
        """This member's part of `step`; None if the script takes its own batches.

        Raises:
            ShoalError: a friend's script is refused, or has lost the run.
        """
        order = self._order = self.steps.begin(step)
        self.optimizer.prepare()
        if order is None:
            return Lease() if self.steps.is_shared else None
        try:
            micro_batches = self.rows.at(order.spans, order.batch, order.seed)
            batches = self._reader.read(micro_batches, self.rows.after(order.spans, order.batch, order.seed))
        except Exception as error:
            self.fail(step, error)
            return None
        self._follow_reports(step)
        warm_up = min(1.0, (self._trained + 1) / WARM_UP_STEPS) if self._trained < step else 1.0
        self.optimizer.prepare(lr_factor=order.lr_factor * warm_up, decay_factor=order.decay_factor)
        if not order.is_trial:
            self._announce(order, micro_batches)
        return Lease(batches, [*map(len, micro_batches)], counts=bool(batches) and not order.is_trial)

    def fail(self, step: int, error: Exception) -> None:
        """Handle an `error` in this member's part of `step`. A host goes on alone, since a friend must not end its
        script. A friend raises it."""
        if not self._is_host:
            raise error
        self._order = None
        self.steps.go_alone(f"its part of step {step + 1:,} has failed: {error!r}")

    def dry_step(self, step: int) -> Lease:
        """Whole batches for the idle `step`, whose gradients the optimizer will drop."""
        rows = self.rows
        start = step % rows.steps_per_epoch * rows.batch
        micro_batches = rows.at([(start, start + rows.batch)], rows.batch, 0)
        self.optimizer.prepare(drops_gradients=True)
        return Lease(self._reader.read(micro_batches), [*map(len, micro_batches)])

    def end(self, step: int, loss: float = 0.0, *, is_compared: bool = False) -> None:
        """Called after each step. If it `is_compared`, `compare` follows."""
        order = self._order
        self._order = None
        is_ordered = order is not None and not order.is_trial
        self._trained += is_ordered or not self.steps.is_shared
        is_timed = not self.rows.is_short(step)
        if not is_ordered:
            self.steps.end(step, loss, is_timed=is_timed)
            return
        is_due = is_compared or self._has_new_members or step + 1 == self._count
        state, tensors = self._state.describe() if is_due else (None, {})
        self._has_new_members = False
        rates = self.optimizer.rates or []
        report = Report(Head(trained=self._trained, is_host=self._is_host, rates=rates, state=state), tensors)
        self._awaited[step] = report.head
        self._reported_at = step + 1
        self.steps.end(step, loss, report.encode(), is_timed=is_timed)

    def compare(self, done: int) -> None:
        """Make the state besides the weights equal among the members after `done` steps, or name what differs."""
        if not self.steps.is_shared or self._compared_at == done:
            return
        self._compared_at = done
        expected = self._workers if self._reported_at == done else 1
        self._awaited.clear()
        encoded = {} if self.steps.is_over else self.steps.reports(done - 1, waits=True)
        reports = [report for report in by_seniority(encoded) if report.head.state is not None]
        self._state.take(reports)
        self._state.compare(reports)
        if (done == self._count or self.steps.is_over) and len(reports) < expected:
            self._state.note_uncompared()

    def stop_early(self, done: int) -> None:
        """Stop after `done` steps, before the run's last."""
        if self._workers > 1 and self._compared_at != done:
            self._state.note_uncompared()
        self.steps.stop_early(done)

    def leave(self) -> None:
        """Leave the run. Unlike `close`, it may be called within a step of the optimizer."""
        self.steps.close()

    def close(self) -> None:
        self.optimizer.close()
        self._reader = BatchReader(self.rows.loader)  # ends the workers
        self.leave()

    def _follow_reports(self, step: int) -> None:
        """Take the rates of the member that has computed the most steps, and its state if members have joined."""
        for earlier, own in [*self._awaited.items()]:
            if earlier < step - REPORT_STEPS:
                del self._awaited[earlier]
                continue
            reports = by_seniority(self.steps.reports(earlier, waits=False))
            if reports and reports[0].head != own:
                del self._awaited[earlier]
                if own.rates and reports[0].head.rates:
                    self.optimizer.follow(earlier, own.rates, reports[0].head.rates)
                if reports[0].tensors:
                    self._state.take(reports[:1])
            elif len(reports) >= self._workers:
                del self._awaited[earlier]
                self.optimizer.follow(earlier, (), ())

    def _announce(self, order: Order, micro_batches: MicroBatches) -> None:
        rows = self.rows
        if order.workers != self._workers:
            self._has_new_members = order.workers > self._workers
            self._workers = order.workers
            share = f"this one takes {sum(map(len, micro_batches))} of {plural(rows.batch, 'row')}"
            text = f"{order.workers} machines train, and {share}" if order.workers > 1 else "this machine trains alone"
            say(f"from step {order.step + 1:,} on, {text}")
        is_whole = rows.division is Division.MICRO_BATCHES and order.batch == rows.accumulation
        if order.workers > 1 and rows.division is not Division.ROWS and not is_whole and not self._has_divided:
            self._has_divided = True
            say(DIVIDED)
