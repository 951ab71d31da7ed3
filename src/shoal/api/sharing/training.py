"""What a Trainer and a plain loop have in common: their batches, optimizer and state, in the steps of a run."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from torch import nn

from shoal.api.sharing import agreement, description
from shoal.api.sharing.isolation import next_shuffle_seed
from shoal.api.sharing.member import ShareOptions
from shoal.api.sharing.notes import say
from shoal.api.sharing.optimizer import SteeredOptimizer
from shoal.api.sharing.reader import BatchReader, check_batches
from shoal.api.sharing.reports import Head, Report, by_seniority
from shoal.api.sharing.rows import MicroBatches, Rows, Spans
from shoal.api.sharing.state import OtherState
from shoal.api.sharing.steps import SharedSteps
from shoal.api.sharing.weights import TrainableWeights
from shoal.errors import UserError
from shoal.mixing.deltas.group_rule import is_adaptive_optimizer
from shoal.shared_scripts.messages import Order
from shoal.shared_scripts.terms import MICRO_BATCH, TOTAL_BATCH, Terms
from shoal.utils.text import plural

WARM_UP_STEPS = 4
"""An optimizer that has missed the run's beginning has no moments, and reaches its rate after so many steps."""
REPORT_STEPS = 8
"""The others' reports of a step are looked for during so many steps."""
NEWLY_TRAINED_HINT = "to share it, let the optimizer have it unfrozen from the start, at a rate of 0"


@dataclass(frozen=True, slots=True)
class Lease:
    """A member's part of a step. It is empty if the step is idle.

    Attributes:
        batches, sizes: the collated micro-batches, and their relative weights.
        counts: it changes the run's weights. Otherwise it only measures the script, or lets its loop run once.
    """

    batches: list[Any] = field(default_factory=list)
    sizes: list[int] = field(default_factory=list)
    counts: bool = False


class SharedTraining:
    """A script's training, from step `first` to `steps`. It begins with `join`. `has_copies` is as for `OtherState`.

    Attributes:
        best: as in `Head`.
        last_reports: the last that have been compared.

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
        has_copies: bool = False,
    ) -> None:
        self.weights = weights = TrainableWeights(model, optimizer)
        terms = {**description.model_terms(model, weights), **description.optimizer_terms(optimizer)}
        check_batches(rows)
        terms |= {TOTAL_BATCH: rows.batch, **settings, **description.data_terms(rows), "the number of steps": steps}
        self.rows = rows
        self.is_host = options.invitation is None
        self.best: tuple[int, float] | None = None
        self.last_reports: list[Report] = []
        self._options = options
        self._terms = terms
        self._plain_optimizer = optimizer
        self._reader = BatchReader(rows.loader)
        self._state = OtherState(model, optimizer, weights, has_copies=has_copies)
        self._count = steps
        self._order: Order | None = None
        self._parting_order: Order | None = None
        """That at which the host has gone on alone. It keeps to the run's order of rows."""
        self._workers = 1
        self._members = 2
        self._has_new_members = False
        self._trained = first
        self._awaited: dict[int, Head] = {}
        """This script's reports of the recent steps for which no other has come."""
        self._expected_reports = 0
        """Those of the step that has just ended."""
        self._compared_at: int | None = None

    def join(self, *, is_divisible: bool = False) -> None:
        """Host or join the run. Unless its loss `is_divisible`, a friend must have the host's micro-batch."""
        optimizer = self._plain_optimizer
        self.steps = SharedSteps(
            self._options,
            self.weights,
            self._terms if is_divisible else {**self._terms, MICRO_BATCH: self.rows.micro},
            batch=self.rows.positions,
            seed=next_shuffle_seed(),
            first=self._trained,
            steps=self._count,
            is_adaptive=is_adaptive_optimizer(optimizer),
        )
        self.steps.last_report = lambda: self._report(has_state=True, is_last=True).encode()
        self.optimizer = SteeredOptimizer(optimizer)

    def begin(self, step: int) -> Lease | None:
        """This member's part of `step`; None if the script takes its own batches.

        Raises:
            ShoalError: a friend's script is refused, has lost the run, or would not end with the host's model.
        """
        self._order = self.steps.begin(step)
        self.optimizer.prepare()
        if self.steps.is_over:
            self._reports(step)
        self._check_trained(step)
        if (parting := self._parting_order) is not None:
            return self._lease([(step * parting.batch, (step + 1) * parting.batch)], parting)[0]
        order = self._order
        if order is None:
            return Lease() if self.steps.is_shared else None
        try:
            lease, micro_batches = self._lease(order.spans, order)
        except Exception as error:
            self.fail(step, error)
            return None
        self._follow_reports(step)
        warm_up = min(1.0, (self._trained + 1) / WARM_UP_STEPS) if self._trained < step else 1.0
        self.optimizer.prepare(lr_factor=order.lr_factor * warm_up, decay_factor=order.decay_factor)
        if not order.is_trial:
            self._announce(order, micro_batches)
        return lease

    def fail(self, step: int, error: Exception) -> None:
        """Handle an `error` in this member's part of `step`. A host goes on alone, since a friend must not end its
        script. A friend raises it, and so does a host that is alone."""
        if not self.is_host or self.steps.is_alone:
            raise error
        self._go_alone(step, f"its part of step {step + 1:,} has failed", f": {error!r}")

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
        self._expected_reports = self._workers if is_ordered else int(self.steps.is_shared)
        is_timed = not self.rows.is_short(step)
        if not is_ordered:
            self.steps.end(step, loss, is_timed=is_timed)
            return
        is_last = step + 1 == self._count
        report = self._report(has_state=is_compared or self._has_new_members or is_last, is_last=is_last)
        self._has_new_members = False
        self._awaited[step] = report.head
        self.steps.end(step, loss, report.encode(), is_timed=is_timed)

    def compare(self, done: int) -> None:
        """Make the state besides the weights equal among the members after `done` steps.

        Raises:
            ShoalError: the run has ended, and this friend's model is not the host's.
        """
        steps = self.steps
        if not steps.is_shared or self._compared_at == done:
            return
        self._compared_at = done
        self._awaited.clear()
        reports = self._reports(done)
        self.last_reports = reports or self.last_reports
        self._state.take(reports)
        if done == self._count or steps.is_over:
            if len(reports) < (1 if steps.is_over else self._expected_reports):
                agreement.note_uncompared(self._state)
            agreement.check_last_state(self._state, reports, is_host=self.is_host)

    def stop_early(self, done: int) -> None:
        """Stop after `done` steps, before the run's last."""
        if self._workers > 1 and self._compared_at != done and not self.is_host:
            agreement.note_uncompared(self._state)
        self.steps.stop_early(done, lambda: self._report(has_state=True).encode())

    def leave(self) -> None:
        """Leave the run. Unlike `close`, it may be called within a step of the optimizer."""
        self.steps.close()

    def close(self) -> None:
        self.optimizer.close()
        self._reader = BatchReader(self.rows.loader)  # ends the workers
        self.leave()

    def _reports(self, done: int) -> list[Report]:
        """The members' reports of their state after `done` steps, or the host's if it has ended the run."""
        is_over = self.steps.is_over
        reports = by_seniority(self.steps.reports((self._count if is_over else done) - 1, waits=not is_over))
        if not self.is_host:
            agreement.check_host_has_stayed(reports)
        return [report for report in reports if report.head.state is not None]

    def _lease(self, spans: Spans, order: Order) -> tuple[Lease, MicroBatches]:
        """The script gives its own micro-batches equal weights, even if one is short."""
        rows = self.rows
        micro_batches = rows.at(spans, order.batch, order.seed)
        batches = self._reader.read(micro_batches, rows.after(spans, order.batch, order.seed))
        sizes = [1 if rows.are_whole(order.batch) else len(each) for each in micro_batches]
        return Lease(batches, sizes, counts=bool(batches) and not order.is_trial), micro_batches

    def _report(self, *, has_state: bool, is_last: bool = False, alone_because: str | None = None) -> Report:
        state, tensors = self._state.describe(last_of=self._members if is_last else 0) if has_state else (None, {})
        head = Head(
            trained=self._trained,
            is_host=self.is_host,
            rates=self.optimizer.rates or [],
            state=state,
            frozen=self.weights.count_frozen(),
            best=self.best,
            alone_because=alone_because,
        )
        return Report(head, tensors)

    def _check_trained(self, step: int) -> None:
        """The members average only the parameters that were trained at the start. If there are more, a friend leaves,
        and the host goes on alone as soon as it has the weights of `step`."""
        order = self._order
        if self.steps.is_alone or (name := self.weights.newly_trained(searches_model=order is not None)) is None:
            return
        reason = f"{name} is trained, but was not when sharing began"
        if not self.is_host:
            raise UserError(f"{reason}, so only the host can finish the model", hint=NEWLY_TRAINED_HINT)
        if not self.steps.is_shared or (order is not None and not order.is_trial):
            self._parting_order = order
            self._go_alone(step, reason, f"; {NEWLY_TRAINED_HINT}")

    def _go_alone(self, step: int, reason: str, details: str) -> None:
        """End the run too, or the friends would finish another model. The `details` stay on this machine."""
        self._order = None
        self.steps.stop_early(step, self._report(has_state=False, alone_because=reason).encode)
        self.steps.go_alone(reason + details)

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
                    self.optimizer.adopt_rates(earlier, own.rates, reports[0].head.rates)
                if not self.is_host:
                    agreement.check_step(self._state, earlier, own, reports[0])
                if reports[0].tensors:
                    self._state.take(reports[:1])
            elif len(reports) >= self._workers:
                del self._awaited[earlier]
                self.optimizer.adopt_rates(earlier, (), ())

    def _announce(self, order: Order, micro_batches: MicroBatches) -> None:
        rows = self.rows
        self._members = order.members
        if order.workers != self._workers:
            self._has_new_members = order.workers > self._workers
            self._workers = order.workers
            share = f"this one takes {sum(map(len, micro_batches))} of {plural(rows.batch, 'row')}"
            text = f"{order.workers} machines train, and {share}" if order.workers > 1 else "this machine trains alone"
            say(f"from step {order.step + 1:,} on, {text}")
