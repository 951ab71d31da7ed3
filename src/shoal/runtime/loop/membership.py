"""How a worker moves from one membership epoch to the next: placement, and the source of the training state.

`Fixed` is for workers that begin together and stop at a failure. Elastic runs have a controller of their own.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

from shoal.core.decisions import as_object, decide_at_leader, validated
from shoal.core.plan import Plan
from shoal.core.state import soundness
from shoal.core.state.soundness import Verdict
from shoal.core.world import Members, Peer, Tag, Work, World
from shoal.data import Leases
from shoal.errors import PeerError
from shoal.job import Job
from shoal.runtime.loop.checkpointing import OnSaved, Saver
from shoal.runtime.loop.divergence import after_alarm
from shoal.runtime.loop.epoch import Epoch, RunOptions
from shoal.runtime.loop.history import History
from shoal.runtime.loop.lifecycle import Phase
from shoal.runtime.loop.replanning import remaining
from shoal.runtime.loop.report_fields import EpochFields
from shoal.runtime.loop.reporting import Outcome, Report
from shoal.runtime.loop.stopping import Stopping
from shoal.runtime.step.handshake import agree
from shoal.runtime.step.setup import Executor, ModelPart, Parts, hello

VERDICT = "stop-verdict"
LOAD = Work("load", lane="to_device", slow=True)


class Membership(ABC):
    """Owns the worker's part of the model between epochs."""

    @abstractmethod
    async def prepare(self) -> None:
        """Do the setup that needs no other member."""

    @abstractmethod
    async def enter(self, last: Parts | None) -> Epoch | None:
        """Begin an epoch with the current members and set the history's step. None if this worker is finished.

        Args:
            last: the parts of the previous epoch, if it keeps them.
        """

    @abstractmethod
    async def regroup(self, *, after_serving: bool = False) -> Members:
        """The members of the next step. With `after_serving`, a round of serving has passed instead of a step."""

    async def await_change(self, phase: Phase) -> bool:
        """Wait for the next epoch without taking a step, in a `phase` that this policy's `Epoch` has led to. False if
        this worker was stopped or has given up instead."""
        raise NotImplementedError

    def watching(self) -> AbstractContextManager[object]:
        """Entered for each attempt of an elastic run."""
        return nullcontext()

    async def before_step(self) -> None:  # noqa: B027 - optional
        """Wait for whatever the next step needs."""

    async def postpones_end(self) -> bool:
        """Called after the last step. Whether the members have changed, so that the run ends in a further epoch."""
        return False

    async def goes_back(self) -> bool:
        """Called after the last step or a stop. Whether the workers have decided to return to a sound checkpoint."""
        return False

    def dropped(self) -> None:  # noqa: B027 - optional
        """This worker has dropped its step, because it or another was asked to stop. `recover` follows."""

    def may_repeat(self, error: PeerError) -> bool:
        """Whether a new epoch may cure `error`, which names this worker itself."""
        return False

    async def recover(self, last: Parts | None, error: PeerError) -> None:
        """`error` has interrupted the epoch, and nothing of it runs any more. Complete or discard the step."""
        raise error

    @abstractmethod
    def saver(self, epoch: Epoch, on_saved: OnSaved) -> Saver | None:
        """The checkpoint writer of `epoch`; None without a folder, and in timing mode."""

    @abstractmethod
    def stopping(self, epoch: Epoch, before: Stopping | None) -> Stopping:
        """Agrees on stops and checkpoints during `epoch`."""

    def reported(self, report: Report) -> None:  # noqa: B027 - optional
        """This worker has given `report` to its user."""

    async def share_result(self) -> None:  # noqa: B027 - optional
        """The last checkpoint is saved. If an earlier one is the run's result, give it to the members that lack it."""

    async def leave(self, parts: Parts, *, over: bool) -> None:  # noqa: B027 - optional
        """The epoch has ended without a failure; with it the run, if that is `over`."""

    @abstractmethod
    def leader(self) -> tuple[Peer | None, str]:
        """The first of the peers that train; or None, and why none does."""

    def outcome(self, outcome: Outcome) -> Outcome:
        """`outcome` with the figures that only this policy knows."""
        return outcome


def agreed_stopping(
    job: Job, run_options: RunOptions, epoch: Epoch, before: Stopping | None, stops_all: Callable[[], bool]
) -> Stopping:
    """`Membership.stopping` where the workers stop together once `stops_all` is true at any of them."""
    if before is not None:
        return before.successor(epoch.world, forget=epoch.world.open)  # a joiner knows no earlier agreement
    by_clock = run_options.folder is not None and epoch.parts.loaded is not None and run_options.saves is None
    every = (job.run.checkpoint_interval or math.inf) if by_clock else math.inf
    return Stopping(epoch.world, stops_all, run_options.last_step, save_every=every, saves=run_options.saves or ())


async def preloaded(executor: Executor) -> ModelPart | None:
    """Load a large model, and compile, off the event loop: that takes minutes, and peers expect heartbeats."""
    model = executor.job.model
    if executor.world.numeric and (model.uses_transformers or model.weights or executor.job.plan.compile != "never"):
        return await executor.world.run(executor.load, Work("load", slow=True))
    return None


class Fixed(Membership):
    """All workers begin together. A failure ends the run; whole-model workers may leave at planned steps.

    Args:
        plan: the run's initial plan.
    """

    def __init__(self, world: World, job: Job, plan: Plan, run_options: RunOptions, history: History) -> None:
        self._world = world
        self._job = job
        self._plan = plan
        self._run_options = run_options
        self._history = history

    async def prepare(self) -> None:
        executor = self._executor(self._plan)
        self._first_parts = executor.assemble(preloaded=await preloaded(executor))

    def _executor(self, plan: Plan) -> Executor:
        return self._run_options.executor(self._world, self._job, plan)

    async def regroup(self, *, after_serving: bool = False) -> Members:
        before = self._plan.peers
        members = await self._world.regroup(self._history.done)
        if members.peers != before:
            for peer in sorted({*before} - {*members.peers}):
                self._first_parts.trainer.hosted.check_departure(peer, self._history.done)
            self._plan = remaining(self._plan, members)
        return members

    async def enter(self, last: Parts | None) -> Epoch:
        world = self._world
        plan = self._plan
        ends_serving = _any_stopped if self._run_options.serve else None
        new_epoch = partial(Epoch, world=world, plan=plan, is_alone=len(world.peers) == 1, ends_serving=ends_serving)
        if last is not None:
            return new_epoch(parts=self._executor(plan).assemble(before=last))
        parts = self._first_parts
        fields: EpochFields = {}
        if parts.loaded is not None:
            is_resumed = self._run_options.resume
            reader = self.saver(new_epoch(parts=parts), lambda *_: None) if is_resumed else None
            step = await agree(world, hello(plan, parts, reader.offers() if reader else []))
            if step is not None and reader is not None:
                await world.run(partial(reader.load, step), LOAD)
                self._history.resume(step, reader.meta_at(step))
                self._history.record_save(step)
                world.event("resume", step=step)
                fields = {"notes": notes} if (notes := reader.notes(step)) else {}
        return new_epoch(parts=parts, baseline=True, fields=fields)

    def saver(self, epoch: Epoch, on_saved: OnSaved) -> Saver | None:
        folder = self._run_options.folder
        if folder is None or epoch.parts.loaded is None:
            return None
        return Saver(epoch.world, self._job, epoch.parts, folder.checkpoints, on_saved)

    def stopping(self, epoch: Epoch, before: Stopping | None) -> Stopping:
        return agreed_stopping(self._job, self._run_options, epoch, before, self._stops_all)

    def _stops_all(self) -> bool:
        return self._run_options.should_stop() or self._history.watch.is_alarmed

    async def goes_back(self) -> bool:
        world = self._world
        watch = self._history.watch
        if not world.numeric:
            return False
        tag = Tag(VERDICT, self._history.done)

        def decide(sent: list[dict[str, Any]]) -> dict[str, Any]:
            verdicts = {peer: validated(peer, tag, Verdict, raw) for peer, raw in zip(world.peers, sent, strict=True)}
            history = after_alarm(verdicts, Leases, is_elastic=False)
            return {} if history is None else soundness.as_meta(history)

        own = as_object(watch.verdict(self._history.done))
        decision = await decide_at_leader(world, world.peers, tag, own, decide, patient=True, counted=False)
        watch.pending = soundness.in_meta(decision)
        return watch.pending is not None

    def leader(self) -> tuple[Peer | None, str]:
        return self._world.members.leader, ""


def _any_stopped(stopped: set[Peer]) -> bool:
    return bool(stopped)
