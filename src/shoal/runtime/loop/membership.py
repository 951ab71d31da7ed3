"""How a worker moves from one membership epoch to the next: placement, and the source of the training state.

`Fixed` is for workers that begin together and stop at a failure. Elastic runs have policies of their own.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from pathlib import Path

from shoal.core.plan import Plan
from shoal.core.world import Members, Peer, Work, World
from shoal.errors import PeerError
from shoal.job import Job
from shoal.runtime.loop.checkpointing import Saver
from shoal.runtime.loop.epoch import Epoch, RunOptions
from shoal.runtime.loop.history import History
from shoal.runtime.loop.lifecycle import Phase
from shoal.runtime.loop.replanning import remaining
from shoal.runtime.loop.reporting import Outcome, Report
from shoal.runtime.loop.stopping import Stopping
from shoal.runtime.step.handshake import agree
from shoal.runtime.step.setup import Executor, ModelPart, Parts, hello

LOAD = Work("load", lane="to_device", slow=True)


class Membership(ABC):
    """Owns the worker's part of the model between epochs.

    Args:
        plan: the run's initial plan.
    """

    reshards = False
    """Whether a worker may hold other parts of the model in the next epoch, as in a `Pool`."""

    def __init__(self, world: World, job: Job, plan: Plan, run_options: RunOptions, history: History) -> None:
        self._world = world
        self._job = job
        self._plan = plan
        self._run_options = run_options
        self._history = history
        self._departing = False

    @abstractmethod
    async def prepare(self) -> None:
        """Do the setup that needs no other member."""

    @abstractmethod
    async def enter(self, last: Parts | None) -> Epoch | None:
        """Begin an epoch with the current members and set the history's step. None if this worker is finished.

        Args:
            last: the parts of the previous epoch.
        """

    async def regroup(self, *, after_serving: bool = False) -> Members:
        """The members of the next step. With `after_serving`, a round of serving has passed instead of a step."""
        return await self._world.regroup(self._history.done)

    async def await_change(self, phase: Phase) -> bool:
        """Wait for the next epoch without taking a step, in a `phase` that this policy's `Epoch` has led to. False if
        this worker was stopped or has given up instead."""
        raise NotImplementedError

    def watching(self) -> AbstractContextManager[object]:
        """Entered for each attempt of an elastic run."""
        return nullcontext()

    async def before_step(self) -> None:  # noqa: B027 - optional
        """Wait for whatever the next step needs."""

    def dropped(self) -> None:  # noqa: B027 - optional
        """This worker has dropped its step, because it or another was asked to stop. `recover` follows."""

    def may_repeat(self, error: PeerError) -> bool:
        """Whether a new epoch may cure `error`, which names this worker itself."""
        return False

    async def recover(self, last: Parts | None, error: PeerError) -> None:
        """`error` has interrupted the epoch, and nothing of it runs any more. Complete or discard the step."""
        raise error

    def saver(
        self, epoch: Epoch, on_saved: Callable[[int, Path], None], on_failed: Callable[[int, str], None]
    ) -> Saver | None:
        """The checkpoint writer of `epoch`; None without a folder, and in timing mode."""
        folder = self._run_options.folder
        if folder is None or epoch.parts.loaded is None:
            return None
        return Saver(epoch.world, self._job, epoch.parts, folder.checkpoints, on_saved, on_failed)

    def stopping(self, epoch: Epoch, before: Stopping | None) -> Stopping:
        """Agrees on stops and checkpoints during `epoch`."""
        run_options = self._run_options
        if before is not None:
            return before.successor(epoch.world, forget=self._world.open)  # a joiner knows no earlier agreement
        by_clock = run_options.folder is not None and epoch.parts.loaded is not None and run_options.saves is None
        every = (self._job.run.checkpoint_interval or math.inf) if by_clock else math.inf
        return Stopping(
            epoch.world, self._stops_all, run_options.last_step, save_every=every, saves=run_options.saves or ()
        )

    def _stops_all(self) -> bool:
        return self._run_options.should_stop()

    def stepping(self, t: int) -> None:  # noqa: B027 - optional
        """Step `t` begins."""

    def reported(self, report: Report) -> None:  # noqa: B027 - optional
        """This worker has given `report` to its user."""

    async def share_result(self) -> None:  # noqa: B027 - optional
        """The last checkpoint is saved. If an earlier one is the run's result, give it to the members that lack it."""

    async def leave(self, parts: Parts, *, over: bool) -> None:  # noqa: B027 - optional
        """The epoch has ended without a failure; with it the run, if that is `over`."""

    def leader(self) -> tuple[Peer | None, str]:
        """The first of the peers that train; or None, and why none does."""
        return self._world.members.leader, ""

    def outcome(self, outcome: Outcome) -> Outcome:
        """`outcome` with the figures that only this policy knows."""
        return outcome

    @property
    def _is_alone(self) -> bool:
        """As in `Epoch`."""
        return len(self._world.peers) == 1

    @property
    def _missing_code(self) -> str:
        """Why the members of an elastic run cannot train for lack of `RunOptions.shared_code`; empty if they can."""
        names = self._run_options.shared_code
        if not names or self._history.code_owners:
            return ""
        flags = " ".join(f"--allow {name}" for name in names)
        return f"none of those present runs {', '.join(names)}; if you have that code, join again with {flags}"

    def _admits_before_first_step(self) -> bool:
        """Whether members have asked to join while this one, alone, was evaluating the initial model. `World.regroup`
        admits them with its next number, so a clock must advance for them to take part in the first step."""
        history = self._history
        evaluating = history.has_baseline or (history.done == 0 and history.baseline.batches > 0)
        return evaluating and self._is_alone and self._world.change_agreed()

    def _executor(self, plan: Plan) -> Executor:
        return self._run_options.executor(self._world, self._job, plan)

    async def _preload(self, plan: Plan) -> ModelPart | None:
        """Load pretrained weights off the event loop: that takes minutes, and peers expect heartbeats."""
        world = self._world
        job = self._job
        if world.numeric and (job.model.pretrained or job.model.weights):
            return await world.run(self._executor(plan).load, Work("load", slow=True))
        return None

    def _reader(self, parts: Parts) -> Saver | None:
        """Reads the checkpoint to resume from, if that is wanted."""
        if not self._run_options.resume:
            return None
        return self.saver(Epoch(world=self._world, plan=self._plan, parts=parts), lambda *_: None, lambda *_: None)


class Fixed(Membership):
    """All workers begin together. A failure ends the run; whole-model workers may leave at planned steps."""

    async def prepare(self) -> None:
        self._first_parts = self._executor(self._plan).assemble(preloaded=await self._preload(self._plan))

    async def regroup(self, *, after_serving: bool = False) -> Members:
        before = self._plan.peers
        members = await super().regroup()
        if members.peers != before:
            for peer in sorted({*before} - {*members.peers}):
                self._first_parts.trainer.hosted.check_departure(peer, self._history.done)
            self._plan = remaining(self._plan, members)
        return members

    async def enter(self, last: Parts | None) -> Epoch:
        world = self._world
        plan = self._plan
        ends_serving = _any_stopped if self._run_options.serve else None
        new_epoch = partial(Epoch, world=world, plan=plan, is_alone=self._is_alone, ends_serving=ends_serving)
        if last is not None:
            return new_epoch(parts=self._executor(plan).assemble(before=last))
        parts = self._first_parts
        fields = {}
        if parts.loaded is not None:
            reader = self._reader(parts)
            step = await agree(world, hello(plan, parts, reader.offers() if reader else []))
            if step is not None and reader is not None:
                await world.run(partial(reader.load, step), LOAD)
                self._history.resume(step, reader.best_at(step))
                self._history.record_save(step)
                world.event("resume", step=step)
                fields = {"notes": notes} if (notes := reader.notes(step)) else {}
        return new_epoch(parts=parts, baseline=True, fields=fields)


def _any_stopped(stopped: set[Peer]) -> bool:
    return bool(stopped)
