"""A worker's view of its script, over all membership epochs.

A script is either *free* or waits for orders. While its worker trains alone, the script is free: it takes its own
steps, and hands its weights over now and then. The worker passes over the steps in between, and never beyond them.
Before it meets other members it recalls the script, so a group begins at the script's step and with its weights.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor

from shoal.core.state import Block
from shoal.core.world import Work, World
from shoal.job import Job
from shoal.shared_scripts.channel import Channel
from shoal.shared_scripts.messages import Answer, Kind, Order, Ranges
from shoal.shared_scripts.relay import ReportRelay

POLL_S = 0.25
OVERDUE_SHARE = 0.5
"""The share of ``run.wait_deadline`` for which members wait for a script that no other has overtaken, and that may be
evaluating. A free script has all of it between two answers."""
SHORTEST_TRIAL_PAUSE_S = 5.0
LONGEST_TRIAL_PAUSE_S = 600.0
"""A script without rows is timed again whenever the time since its last step has doubled, within these limits."""
STEP_COPIES = 8
"""To exchange all weights in a step takes both processes about as long as so many of the script's copies."""


@dataclass(slots=True)
class Change:
    """`Vectors.result` holds the change of these `parts` of the weights, up to the end of `step`. `is_summed` says that
    it has been that step's gradient."""

    step: int
    parts: Ranges
    is_summed: bool = False


class Script:
    """The script behind `channel`. `should_stop` and `ends_run` are as for `work`.

    Attributes:
        answer: the latest.
        awaited: the order that has not been answered yet, if any.
        change: of the last step that was ordered, while the worker may still need it.
        is_outdated: the worker's weights must replace the script's, instead of being merged with its progress.
        is_late: the other members have gone on without the answer that is awaited.
        has_stopped: the script has left its loop, and takes no more steps.
        on_overdue: called when it trains alone, and keeps members on standby waiting.
    """

    def __init__(
        self, world: World, job: Job, channel: Channel, *, should_stop: Callable[[], bool], ends_run: Callable[[], bool]
    ) -> None:
        self._world = world
        self._job = job
        self.channel = channel
        self.should_stop = should_stop
        self._ends_run = ends_run
        self.relay = ReportRelay(world, channel, job.run.steps)
        self.answer: Answer = channel.greeting.answer
        self.awaited: Order | None = None
        self._ordered_at = 0.0
        self.change: Change | None = None
        self.is_outdated = True
        self.is_late = False
        self.has_stopped = False
        self.on_overdue: Callable[[], None] = lambda: None
        self._entered_step = 0
        self._is_in_group = False
        self._has_new_weights = True
        self._weights_step = 0
        """The steps that the worker's weights contain, if they are the last that the script has handed over."""
        self._last_lease: tuple[float, int] | None = (world.now(), job.batch.size) if self.answer.is_free else None
        """The time and the positions of the last step that the script has taken for the run, or on its own."""
        self._trial_at = 0.0

    @property
    def step(self) -> int:
        """The next that it has said it would take."""
        return self.answer.step

    def row_s(self) -> float:
        """0.0 if it is not known. For a script that is late, a row takes as long as it has been waited for."""
        return max(self.answer.row_s, self._waited_s if self.is_late or self.is_overdue else 0.0)

    @property
    def is_overdue(self) -> bool:
        share = 1.0 if self._is_released else OVERDUE_SHARE
        return self.awaited is not None and self._waited_s > share * self._job.run.wait_deadline

    @property
    def _waited_s(self) -> float:
        return self._world.now() - self._ordered_at

    def exchange_s(self) -> float:
        """The time that a step takes longer if all weights pass between the script and its worker."""
        return STEP_COPIES * self.answer.copy_s

    # ---------------------------------------------------------------------------------------------- orders and answers

    def order(self, kind: Kind, step: int, **fields: Any) -> None:
        world = self._world
        job = self._job
        seed = int(job.model.args["seed"])
        self.awaited = Order(
            kind=kind, step=step, batch=job.batch.size, seed=seed, member=world.me, members=len(world.present), **fields
        )
        self._ordered_at = world.now()
        if kind == "step":
            self._last_lease = (self._ordered_at, self.awaited.positions)
            self._trial_at = 0.0
        if self.awaited.loads:
            self.is_outdated = False
        self.change = None
        self._has_new_weights = False
        self.channel.send(self.awaited)

    def collect(self) -> None:
        """Take the answers and pass on the reports that have arrived."""
        self.relay.deliver()
        while (answer := self.channel.receive()) is not None:
            order = self.awaited
            assert order is not None
            if order.kind == "recall" and answer.is_free:  # it has crossed the recall, whose answer follows
                continue
            self.answer = answer
            self.awaited = None
            self.is_late = False
            self._has_new_weights = answer.result == "weights"
            self.has_stopped = answer.result == "nothing" and not order.is_trial
            if answer.result == "change":
                self.change = Change(order.step, order.due)
                self.relay.publish(order.step)
            else:
                self.relay.publish_parting(answer.step)

    async def wait(self) -> None:
        """Wait briefly for an answer, and `collect`."""
        await self.channel.wait(self._world, POLL_S)
        self.collect()

    def change_of(self, t: int) -> Change | None:
        """The change that counts in step `t`. An earlier one has come too late, or has counted as a gradient."""
        if self.change is not None and self.change.step < t:
            self.is_outdated = self.is_outdated or not self.change.is_summed
            self.change = None
        return self.change if self.change is not None and self.change.step == t else None

    def take(self, block: Block) -> Tensor:
        """Subtract `change` from the bucket's weights, if the sum of its squares is finite. Returns that sum. Call it
        inside a computation."""
        assert self.change is not None
        cuts = [slice(start, stop) for start, stop in self.change.parts]
        result = self.channel.vectors.result
        square = torch.tensor(sum(float(result[cut].dot(result[cut])) for cut in cuts))
        if square.isfinite():
            for cut in cuts:
                block.x.detach()[cut].sub_(result[cut])
            block.store()
        else:
            self.is_outdated = True
        self.change = None
        return square

    def enter_step(self, t: int, *, is_alone: bool) -> None:
        """Called before each step of the worker. If it has missed any, it has taken another member's weights."""
        if t not in (self._entered_step, self._entered_step + 1):
            self.is_outdated = True
        self._entered_step = t
        self._is_in_group = not is_alone

    # -------------------------------------------------------------------------------------------------- a free script

    async def train_alone(self, t: int, block: Block, remaining: Callable[[], Ranges]) -> None:
        """Let the script train until `block` contains step `t`. `remaining` gives the positions from that step on."""
        world = self._world
        has_complained = False
        self.collect()
        while True:
            await self._take_weights(t, block)
            if self.change_of(t) is not None:
                await world.run(partial(self.take, block), _copying(block))
            if self.step > t:
                return
            if self.has_stopped:
                await world.sleep(POLL_S)  # the request that ends the run may not have been noticed yet
                return
            if self.awaited is None:
                await world.run(partial(self._release, t, block, remaining()), _copying(block))
            if self.is_overdue and len(world.peers) > 1 and not has_complained:
                has_complained = True
                self.on_overdue()
            if self._is_released and (world.change_agreed() or self.should_stop() or self._ends_run()):
                self.order("recall", t)
            await self.wait()

    async def recall(self, done: int, block: Block) -> int:
        """Hold a free script, and give `block` its weights. Returns the steps that `block` contains: `done` or more."""
        self.collect()
        if self._is_in_group:
            return done
        await self._take_weights(done, block)
        self.hold(done)
        while self._is_recalled and not (self.is_overdue or self.channel.is_closed):
            await self.wait()
        await self._take_weights(done, block)
        done = max(done, self._weights_step)
        self._weights_step = 0
        return done

    def hold(self, t: int) -> None:
        """Recall the script before step `t` or any later one, if it is free."""
        if self._is_released or (self.answer.is_free and self.awaited is None):
            self.order("recall", t - 1)

    @property
    def _is_released(self) -> bool:
        return self.awaited is not None and self.awaited.kind == "release"

    @property
    def _is_recalled(self) -> bool:
        return self.awaited is not None and self.awaited.kind == "recall"

    async def _take_weights(self, done: int, block: Block) -> None:
        """Take the weights that the script has handed over, if they contain more than `done` steps."""

        def take() -> None:
            block.x.detach().copy_(self.channel.vectors.result)
            block.store()
            self._has_new_weights = False
            self._weights_step = self.step

        if self._has_new_weights and self.step > done:
            await self._world.run(take, _copying(block))

    def _release(self, t: int, block: Block, spans: Ranges) -> None:
        vectors = self.channel.vectors
        weights = block.x.detach()
        is_current = self.answer.is_free or (self.answer.result == "weights" and torch.equal(weights, vectors.result))
        if not is_current:
            vectors.local.copy_(weights)
        loads = [] if is_current else [(0, block.numel)]
        self.order("release", t, spans=spans, loads=loads, replaces=self.is_outdated)
        self._last_lease = (self._ordered_at, self._job.batch.size)
        self._trial_at = 0.0

    # ------------------------------------------------------------------------------------------ a script without rows

    def time_again(self, done: int, *, is_on_standby: bool = False) -> None:
        """Order a trial if one is due, after `done` steps of the run. Otherwise a delay that has passed would keep this
        member from ever getting rows again.

        A script cannot go back, and the run may return to the old weights of a member on standby. Such a member's
        script therefore passes over no step.
        """
        now = self._world.now()
        is_ready = self.awaited is None and not (self.answer.is_free or self.has_stopped) and self.step < done
        if is_ready and self._last_lease is not None and now >= self._trial_at and done < self._job.run.steps:
            leased_at, positions = self._last_lease
            self._trial_at = now + min(max(now - leased_at, SHORTEST_TRIAL_PAUSE_S), LONGEST_TRIAL_PAUSE_S)
            self.is_outdated = True
            step = self.step if is_on_standby else done - 1
            self.order("trial", step, spans=[(0, positions)], lr_factor=0.0)


def _copying(block: Block) -> Work:
    return Work("script-weights", touched_bytes=2.0 * block.nbytes, lane="update")
