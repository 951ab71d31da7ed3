"""The steps of a shared script. Step k of the script is always step k of the run, so its schedule stays its own.

While no friend trains with it, the script waits for nothing. Otherwise each step is either ordered, with its rows, or
*idle*: the others have taken it, and the script only counts it.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from shoal.api.sharing.member import POLL_S, LauncherProcess, ShareOptions
from shoal.api.sharing.notes import say
from shoal.api.sharing.orders import OrderFollower
from shoal.api.sharing.weights import TrainableWeights
from shoal.errors import ShoalError
from shoal.shared_scripts.channel import KEPT_STEPS
from shoal.shared_scripts.messages import Order
from shoal.shared_scripts.terms import Terms

REPORTS_S = 10.0
REPORTS_STEPS = 3
"""A script waits for the other members' reports for the longer of these. The run's patience with it is longer still."""


class SharedSteps:
    """Keeps a script's steps in line with the run, from step `first` to `steps`.

    Args:
        batch: the positions of a step, which the members divide. One may stand for several rows.
        seed: of the order of the rows.
        is_adaptive: the script's optimizer normalises the gradient, so the group rule applies to it.

    Attributes:
        is_over: the run has ended before its last step, so the script should stop.
        last_report: makes the report with which a script ends a run whose last steps it has taken alone.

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
        is_adaptive: bool = False,
    ) -> None:
        self._weights = weights
        self._steps = steps
        self.member = member = LauncherProcess(
            options, weights, terms, is_adaptive=is_adaptive, steps=steps, batch=batch, seed=seed, resumes=first > 0
        )
        is_shared = not member.is_host or member.home.was_visited
        self._follower = OrderFollower(member, weights, batch=batch, is_shared=is_shared)
        self.is_over = False
        self.last_report: Callable[[], bytes] = bytes
        self._has_result = False
        self._alone_from: int | None = None
        """The step from which the host's script goes on without the run, if it does."""
        self._step = first
        self._order: Order | None = None
        self._reports: dict[int, tuple[Order, bytes]] = {}
        """Each recent step that this script has taken for the run → its order and its report."""
        member.start(self._follower.greeting(first, is_adaptive=is_adaptive))

    @property
    def is_shared(self) -> bool:
        """Whether the script takes its rows from the run, as it does once a friend has contributed."""
        return self._follower.is_shared if self._alone_from is None else self._step < self._alone_from

    @property
    def is_alone(self) -> bool:
        """Whether the host's script has left the run, and goes on without it."""
        return self._alone_from is not None

    def begin(self, step: int) -> Order | None:
        """Load the run's weights for `step`, and return its order. Without one, the step is idle if the script
        `is_shared`, and takes the script's own batch otherwise.

        Raises:
            ShoalError: a friend's script is refused, or has lost the run.
        """
        self._order = self._follower.begin(step) if self._await_order(step) else None
        return self._order

    def end(self, step: int, loss: float = 0.0, report: bytes = b"", *, is_timed: bool = True) -> None:
        """Called after the optimizer has taken `step`. If that was ordered, the other members' scripts get `report`.

        Args:
            is_timed: false if some of its positions had no rows, so that its time says nothing about the speed.
        """
        order = self._order
        if order is not None and not order.is_trial:
            self._reports[step] = (order, report)
            self._reports = {each: kept for each, kept in self._reports.items() if each > step - KEPT_STEPS}
        if self._is_in_run:
            self._follower.end(step, loss, report, is_timed=is_timed)

    def reports(self, step: int, *, waits: bool) -> dict[str, bytes]:
        """Member → its report of the recent `step`, unless that is empty.

        Args:
            waits: for all members that have taken the step with this one, or until a deadline.
        """
        if step not in self._reports:
            return self.member.reports(step)
        order, report = self._reports[step]
        deadline = time.monotonic() + max(REPORTS_S, REPORTS_STEPS * order.positions * self._follower.row_s)
        while True:
            has_ended = self.member.has_ended
            others = self.member.reports(step)
            if not waits or has_ended or len(others) >= order.workers - 1 or time.monotonic() > deadline:
                return others | ({order.member: report} if report else {})
            time.sleep(POLL_S / 2)

    def load_agreed(self, done: int) -> bool:
        """Give the model the weights that all members have after `done` steps. False if the run is beyond that step."""
        if done == self._steps:
            self._finish(done)
            return True
        if self._await_order(done):
            return self._follower.load_agreed(done)
        return self.is_over or not self.is_shared

    def stop_early(self, done: int, make_report: Callable[[], bytes]) -> None:
        """Stop after `done` steps. A host ends the run for all members, which takes them a step or two, and gives them
        a report as that of the last step. A friend only leaves the run."""
        if self._is_in_run and self.member.is_host and self.member.home.was_visited:
            report = make_report()
            self._follower.decline(done, report)
            self.member.end_run()
            self._decline_orders(done, report)

    def go_alone(self, reason: str) -> None:
        """Leave the run. The host's script goes on without it."""
        say(f"training alone from here on: {reason}")
        self._alone_from = self._step
        self._order = None
        self.member.close(is_finished=False)

    def close(self) -> None:
        self.member.close(is_finished=self._has_result and not self.is_over)

    @property
    def _is_in_run(self) -> bool:
        return self._alone_from is None and not self._has_result

    def _await_order(self, step: int) -> bool:
        """Wait until the script knows what to do in `step`. False if it is no longer in the run."""
        self._step = step
        while self._is_in_run:
            if self.member.has_ended:
                self._take_result(step)
            elif self._follower.poll(step):
                return True
            else:
                self.member.wait()
        return False

    def _decline_orders(self, done: int, report: bytes) -> None:
        while not self.member.has_ended:
            self._follower.decline(done, report)
            self.member.wait()

    def _finish(self, done: int) -> None:
        """Wait for the end of the run, in which members on standby get the final weights."""
        self._step = done
        if self._is_in_run and not (self.is_shared or self.member.is_connected):
            self._has_result = True
        if self._is_in_run:
            is_awaited = self._follower.is_free and self.member.home.was_visited
            self._decline_orders(done, self.last_report() if is_awaited else b"")
            self._take_result(done)

    def _take_result(self, done: int) -> None:
        """Take the run's last checkpoint, once the launcher has ended after `done` steps of the script. If the run is
        unfinished, the host goes on alone, from that checkpoint if it is further. A friend stops there, or fails."""
        member = self.member
        error = member.error()
        is_visited = self.is_shared or member.home.was_visited
        step, weights = (member.result() if is_visited else None) or (0, None)
        if done == self._steps and not is_visited and error is None:
            self._has_result = True
        elif weights is not None and (step == self._steps or not (member.is_host or error)):
            self._has_result = True
            self.is_over = step < self._steps
            self._follower.is_shared = True
            self._weights.load(weights)
        elif not member.is_host:
            raise error or ShoalError("the run has ended without a model")
        else:
            self.go_alone("the run has been stopped" if error is None else error.report())
            if weights is not None and step > done:
                self._alone_from = step
                self._weights.load(weights)
