"""The steps of a shared script. Step k of the script is always step k of the run, so its schedule stays its own.

Until a friend takes part, the script trains untouched, and waits for nothing. From then on each step is either ordered,
with its rows and weights, or *idle*: the others have taken it, and the script only counts it.
"""

from __future__ import annotations

import math
import time

from shoal.api.sharing.member import LauncherProcess, ShareOptions
from shoal.api.sharing.notes import say
from shoal.api.sharing.weights import TrainableWeights
from shoal.errors import ShoalError
from shoal.runtime.scripts.channel import Answer, Order
from shoal.runtime.scripts.terms import Terms

COPY_SHARE = 0.01
"""A script that trains alone spends at most this share of its time on copying its weights for its worker."""


class SharedSteps:
    """Keeps a script's steps in line with the run, from step `first` to `steps`.

    Args:
        batch: the positions of a step, which the members divide. One may stand for several rows.
        seed: of the order of the rows.

    Attributes:
        is_shared: another member has contributed, so the script must take its weights from the run.
        is_over: the run has ended before its last step, so the script should stop.

    Raises:
        UserError: the script cannot be shared.
    """

    def __init__(
        self,
        options: ShareOptions,
        weights: TrainableWeights,
        terms: Terms,
        *,
        batch: int,
        seed: int,
        first: int,
        steps: int,
    ) -> None:
        self._weights = weights
        self._batch = batch
        self._steps = steps
        self.member = LauncherProcess(options, weights, terms, steps=steps, batch=batch, seed=seed, resumes=first > 0)
        self.is_shared = not self.member.is_host or self.member.home.was_visited
        self.is_over = False
        self._has_failed = False
        """Whether the launcher has failed, so that the host's script goes on alone."""
        self._has_result = False
        self._order: Order | None = None
        self._began = 0.0
        self._row_count = 0
        self._loss = 0.0
        self._row_s = 0.0
        self._copy_due = 0.0

    def begin(self, step: int) -> Order | None:
        """Load the run's weights for `step`, and return its order. Without one, the step is idle if the script
        `is_shared`, and takes the script's own batch otherwise.

        Raises:
            ShoalError: a friend's script is refused, or has lost the run.
        """
        order = self._order_from(step)
        self._row_count = 0
        if not self.is_shared:
            self._row_count = self._batch
        if self.is_shared and (order is None or order.step > step):
            return None
        self._began = time.perf_counter()
        if order is None or not self.is_shared:
            return None
        self._weights.load(self.member.vectors.local)
        self._row_count = sum(stop - start for start, stop in order.spans)
        return order

    def end(self, step: int, loss: float = 0.0) -> None:
        """Called after the optimizer has taken `step`. It sends the change of the weights if that step was ordered."""
        if self._row_count:
            self._row_s = (time.perf_counter() - self._began) / self._row_count
            self._loss = loss if math.isfinite(loss) else self._loss
        if self.is_shared and self._order is not None and self._order.step == step:
            self._weights.store_change(self.member.vectors.local, self.member.vectors.result)
            self._answer(Answer(step=step + 1, result="change", loss=self._loss, row_s=self._row_s))

    def load_agreed(self, done: int) -> bool:
        """Give the model the weights that all members have after `done` steps. False if the run is beyond that step."""
        if done == self._steps:
            self._finish(done)
            return True
        order = self._order_from(done) if self.is_shared else None
        if order is not None and order.step == done:
            self._weights.load(self.member.vectors.agreed)
        return not self.is_shared or self.is_over or (order is not None and order.step == done)

    def stop_early(self, done: int) -> None:
        """Stop after `done` steps. A host ends the run for all members, which takes them a step or two. A friend only
        leaves it."""
        if self.member.is_host and self.member.home.was_visited and not self.member.has_ended:
            self.member.end_run()
            while self._order or self.member.order(waits=True):
                self._answer_with_weights(done)

    def close(self) -> None:
        self.member.close(is_finished=self._has_result and not self.is_over)

    def _order_from(self, step: int) -> Order | None:
        """The pending order, unless it is for an earlier step than `step`. Such an order is answered."""
        while not (self._has_failed or self._has_result):
            self._order = self._order or self.member.order(waits=self.is_shared)
            if self._order is None:
                if self.member.has_ended:
                    self._take_result()
                break
            self.is_shared = self.is_shared or self._order.is_changed
            if self._order.step >= step:
                break
            if self.is_shared or time.perf_counter() >= self._copy_due:
                self._answer_with_weights(step)
            if not self.is_shared:
                return None
        return self._order

    def _answer_with_weights(self, step: int) -> None:
        began = time.perf_counter()
        self._weights.store(self.member.vectors.result)
        self._copy_due = began + (time.perf_counter() - began) / COPY_SHARE
        self._answer(Answer(step=step, result="weights", loss=self._loss, row_s=self._row_s))

    def _answer(self, answer: Answer) -> None:
        self._order = None
        self.member.answer(answer)

    def _finish(self, done: int) -> None:
        """Wait for the end of the run, in which members on standby get the final weights."""
        if not (self.is_shared or self.member.is_connected):
            self._has_result = True
        while not (self._has_failed or self._has_result):
            if (order := self._order or self.member.order(waits=True)) is None:
                self._take_result()
            else:
                self.is_shared = self.is_shared or order.is_changed
                self._answer_with_weights(done)

    def _take_result(self) -> None:
        """Take the run's last checkpoint, once the launcher has ended. Without one, a host goes on alone and a friend
        fails."""
        error = self.member.error()
        result = None if error else self.member.result()
        if result is None:
            error = error or ShoalError("the run has ended without a model")
            if not self.member.is_host:
                raise error
            say(f"training alone from here on: {error.report()}")
            self._has_failed = True
            self.is_shared = False
            return
        step, weights = result
        self._has_result = True
        self.is_over = step < self._steps
        if self.is_shared or self.member.home.was_visited:
            self.is_shared = True
            self._weights.load(weights)
