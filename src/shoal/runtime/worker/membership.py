"""How a worker moves from one membership epoch to the next: placement, and the source of the training state.

`Fixed` is for workers that begin together and stop at a failure. `Replicas` is for elastic runs in which every member
holds the whole model. `shoal.runtime.worker.pooling.Pool` replans at each change.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

from shoal.core.plan import Plan
from shoal.core.world import Members, Peer, Work, World
from shoal.errors import PeerError, PeerLost, UserError
from shoal.job import Job
from shoal.runtime.worker.checkpointing import ReplicaSaver, Saver
from shoal.runtime.worker.epoch import Epoch, History, RunOptions
from shoal.runtime.worker.expert_group import ExpertGroup
from shoal.runtime.worker.federation import members_needed
from shoal.runtime.worker.group import Group
from shoal.runtime.worker.handshake import agree
from shoal.runtime.worker.replanning import remaining
from shoal.runtime.worker.reporting import Outcome, Report
from shoal.runtime.worker.setup import Parts, assemble, hello, load
from shoal.runtime.worker.stopping import Stopping

LOAD = Work("load", lane="to_device", slow=True)
MEMBERS_WAIT_S, POLL_S = 24 * 3600.0, 0.2
"""How long a run with private data waits for members, and how often it looks."""


class Membership(ABC):
    """Owns the worker's part of the model between epochs.

    Args:
        plan: the run's initial plan.
    """

    reshards = False
    """Whether a worker may hold other parts of the model in the next epoch."""

    def __init__(self, world: World, job: Job, plan: Plan, run_options: RunOptions, history: History) -> None:
        self._world, self._job, self._plan, self._run_options, self._history = world, job, plan, run_options, history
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

    async def regroup(self) -> Members:
        """The members of the next step."""
        return await self._world.regroup(self._history.done)

    async def await_members(self) -> None:  # noqa: B027 - optional
        """Wait before the next step while there are too few members for it."""

    async def recover(self, last: Parts | None, error: PeerError) -> None:
        """`error` has interrupted the epoch, and nothing of it runs any more. Complete or discard the step."""
        raise error

    def saver(
        self, epoch: Epoch, whole: Callable[[int, Path], None], failed: Callable[[int, str], None]
    ) -> Saver | None:
        """The checkpoint writer of `epoch`; None without a folder, and in timing mode."""
        folder = self._run_options.folder
        if folder is None or epoch.parts.loaded is None:
            return None
        return Saver(epoch.world, self._job, epoch.parts, folder.checkpoints, whole, failed)

    def stopping(self, epoch: Epoch, before: Stopping | None) -> Stopping:
        """Agrees on stops and checkpoints during `epoch`."""
        run_options = self._run_options
        if before is not None:
            return before.successor(forget=self._world.open)
        by_clock = run_options.folder is not None and epoch.parts.loaded is not None and run_options.saves is None
        every = self._job.run.checkpoint_interval or math.inf if by_clock else math.inf
        return Stopping(
            epoch.world, self._stops_all, run_options.last_step, save_every=every, saves=run_options.saves or ()
        )

    def _stops_all(self) -> bool:
        return self._run_options.should_stop()

    def saves_on_change(self) -> bool:
        """Whether an epoch ends with a checkpoint."""
        return False

    def stepping(self, t: int) -> None:  # noqa: B027 - optional
        """Step `t` begins."""

    def reported(self, report: Report) -> None:  # noqa: B027 - optional
        """This worker has given `report` to its user."""

    async def leave(self, parts: Parts, *, over: bool) -> None:  # noqa: B027 - optional
        """The epoch has ended without a failure; with it the run, if that is `over`."""

    def leader(self) -> tuple[Peer | None, str]:
        """The first of the peers that train; or None, and why none does."""
        return self._world.members.leader, ""

    def serves(self) -> bool:
        """Whether the peers answer prompts after the last step."""
        return self._run_options.serve

    def ends_serving(self, stopped: set[Peer]) -> bool:
        """Whether serving is over once these peers were asked to stop."""
        return bool(stopped)

    def idled(self) -> None:  # noqa: B027 - optional
        """A round of serving has passed instead of a step."""

    def outcome(self, outcome: Outcome) -> Outcome:
        return outcome

    def _reader(self, parts: Parts) -> Saver | None:
        """Reads the checkpoint to resume from, if that is wanted."""
        if not self._run_options.resume:
            return None
        return self.saver(Epoch(world=self._world, plan=self._plan, parts=parts), lambda *_: None, lambda *_: None)


class Fixed(Membership):
    """All workers begin together. A failure ends the run; whole-model workers may leave at planned steps."""

    async def prepare(self) -> None:
        world, job, preloaded = self._world, self._job, None
        if world.numeric and (job.model.pretrained or job.model.weights):  # takes minutes; peers expect heartbeats
            preloaded = await world.run(partial(load, world, job, self._plan), Work("load", slow=True))
        self._first = assemble(world, job, self._plan, preloaded=preloaded)

    async def regroup(self) -> Members:
        before, members = self._plan.peers, await super().regroup()
        if members.peers != before:
            if self._plan.experts and (gone := sorted({*before} - {*members.peers})):
                raise PeerLost(gone[0], self._history.done, "it has left, and held experts")
            self._plan = remaining(self._plan, members)
        return members

    async def enter(self, last: Parts | None) -> Epoch:
        world, job, plan = self._world, self._job, self._plan
        if last is not None:
            return Epoch(world=world, plan=plan, parts=assemble(world, job, plan, before=last))
        parts, fields = self._first, {}
        if parts.loaded is not None:
            reader = self._reader(parts)
            found = await agree(world, hello(plan, parts, reader.offers() if reader else []))
            if found is not None and reader is not None:
                await world.run(partial(reader.load, found), LOAD)
                self._history.done = self._history.saved = found
                world.event("resume", step=found)
                fields = {"notes": notes} if (notes := reader.notes(found)) else {}
        return Epoch(world=world, plan=plan, parts=parts, baseline=True, fields=fields)


class Replicas(Membership):
    """Every member holds the whole model, so the survivors of a failure go on without rolling back."""

    async def prepare(self) -> None:
        world, job, plan = self._world, self._job, self._plan
        self._group = (ExpertGroup if plan.experts else Group)(world, job, plan, self._run_options)
        self._first = parts = assemble(world, job, remaining(plan, world.members), clients=plan.peers)
        if (reader := self._reader(parts)) is not None and (found := await world.run(reader.load_alone, LOAD)):
            self._history.done = self._history.seen_to = found[0]
            self._group.resume(parts, *found)
            world.event("resume", step=found[0])
        if len(world.present) > len(world.peers):
            await parts.trainer.measure()

    async def regroup(self) -> Members:
        self._depart_if_asked()
        return await super().regroup()

    def _depart_if_asked(self) -> None:
        if self._run_options.should_stop() and len(self._world.peers) > 1 and not self._departing:
            self._departing = True
            self._world.depart()

    async def await_members(self) -> None:
        """Members change only between steps, so one step is taken whenever a change has been agreed."""
        await self._group.await_transfers(self._history.done)
        world, history, began = self._world, self._history, self._world.now()
        needed = members_needed(self._job, history.done)
        if len(world.peers) >= needed or world.change_agreed():
            return
        text = f"waiting for members: {len(world.peers)} of {needed} are in the run"
        fields = {"step": history.done, "steps": self._job.run.steps, "text": text}
        self._run_options.tell(Report(kind="waiting", fields=fields))
        while not (world.change_agreed() or self._stops_all()):
            if world.now() > began + MEMBERS_WAIT_S:
                hint = "continue with --resume when the others are ready"
                raise UserError(f"waited {MEMBERS_WAIT_S / 3600:g} hours for {needed} members", hint=hint)
            self._depart_if_asked()
            await world.sleep(POLL_S)
        history.reported_at += world.now() - began

    async def enter(self, last: Parts | None) -> Epoch:
        group, history = self._group, self._history
        parts, begins = await group.enter(
            last or self._first, history.done, seen_to=history.seen_to, unsaved=history.unsaved
        )
        history.done = group.since
        return Epoch(
            world=group.world,
            plan=group.plan,
            parts=parts,
            begins=begins,
            baseline=group.fresh,
            note=group.note,
            owes=group.owes,
            owes_checkpoint=group.owes_checkpoint,
            fields={} if last is None else {"kept": dict(group.inherited), "again": group.again, "twice": group.twice},
        )

    async def recover(self, last: Parts | None, error: PeerError) -> None:
        if not isinstance(error, PeerLost):
            self._group.distrust(error.peer)
        self._history.done = await self._group.recover(last or self._first, self._history.done)

    def saver(
        self, epoch: Epoch, whole: Callable[[int, Path], None], failed: Callable[[int, str], None]
    ) -> Saver | None:
        folder, local = self._run_options.folder, self._run_options.local_workers
        if folder is None or epoch.parts.loaded is None:
            return None
        kind = Saver if self._plan.experts else ReplicaSaver
        saver = kind(epoch.world, self._job, epoch.parts, folder.checkpoints, whole, failed)
        saver.more = partial(self._group.kept, epoch.parts)
        saver.settles = not epoch.parts.mixing.traits.alone
        if local is not None:
            saver.peers = tuple(peer for peer in saver.peers if peer in local)
        return saver

    def _stops_all(self) -> bool:
        """Only the last member stops the run; any other leaves it."""
        return self._run_options.should_stop() and len(self._world.peers) == 1

    def stepping(self, t: int) -> None:
        self._group.doing = t

    def outcome(self, outcome: Outcome) -> Outcome:
        return replace(outcome, again=self._group.again, twice=self._group.twice)
