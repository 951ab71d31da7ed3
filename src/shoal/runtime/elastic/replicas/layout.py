"""The membership of an elastic run in which every member holds the whole model.

`replicas.group` makes the members' models agree after a change. This module decides what they do then:
train, stand by, wait until a private run has enough sites, or give the final model to members that lack it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from shoal.core.decisions import all_gather
from shoal.core.plan import Plan
from shoal.core.state.best import Best, latest
from shoal.core.world import Members, Peer, Tag, World
from shoal.errors import Late, PeerError, PeerLost, UserError
from shoal.job import Job
from shoal.runtime.elastic.best_model import share_best, step_to_share
from shoal.runtime.elastic.replicas.group import Group
from shoal.runtime.elastic.replicas.tuning import is_adaptive
from shoal.runtime.elastic.spares import Notices, without_bypassed
from shoal.runtime.hooks.federation import has_sites, members_needed
from shoal.runtime.loop import attendance
from shoal.runtime.loop.attendance import Attendance
from shoal.runtime.loop.checkpointing import ReplicaSaver, Saver
from shoal.runtime.loop.epoch import Epoch, RunOptions
from shoal.runtime.loop.history import History
from shoal.runtime.loop.lifecycle import FinalModelShared, Phase, Signal
from shoal.runtime.loop.membership import LOAD, Membership
from shoal.runtime.loop.replanning import remaining
from shoal.runtime.loop.reporting import Outcome, Report
from shoal.runtime.step.setup import Parts
from shoal.utils.system import quoted

ROLL_CALL = "roll-call"
MEMBERS_WAIT_S = 24 * 3600.0
POLL_S = 0.2
"""How long a run with private data waits for members, and how often it looks."""
LEFT_OUT = (
    "the run has ended without sending its model here; to get it, have a member that trained run `shoal join` with its"
    " folder and --serve, and join again"
)
GRACE_SHARE = 1 / 3
"""The share of ``run.stop_grace`` for which a member that is stopped waits for the others to let it go."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RollCall:
    """What a member of `Replicas` tells the others before their models are compared.

    Args:
        min_members: its ``data.min_members``. The lowest counts, since any member's user may lower it.
        assembled: that many members have been together since it started.
        finished: it holds the final model.
        restored: that model is from its own checkpoint, which it may have finished without the others.
        serves: it keeps the finished run up.
        idle: it has evaluated and saved that model together with all present members.
        best: as in its `History`.
    """

    attendance: Attendance
    min_members: int
    assembled: bool = False
    finished: bool = False
    restored: bool = False
    serves: bool = False
    idle: bool = False
    best: Best | None = None
    runs_shared_code: bool = True

    def has_final_model(self, calls: Sequence[RollCall]) -> bool:
        """A restored model gives way to one that is served."""
        served = any(call.finished and call.serves for call in calls)
        return self.finished and (self.serves or not (self.restored and served))


class Replicas(Membership):
    """Every member holds the whole model, so the survivors of a failure go on without rolling back.

    Members also come and go while no step is taken: in a private run that waits, and after the last step.
    `World.regroup` changes them only from one number to the next, so it is given a clock that may be ahead of the step.
    """

    def __init__(
        self, world: World, job: Job, plan: Plan, run_options: RunOptions, history: History, group: Group
    ) -> None:
        super().__init__(world, job, plan, run_options, history)
        self._group = group
        self._ahead = 0
        """The clock less the step."""
        self._min_members = job.data.min_members
        self._assembled = False
        self._restored = False
        self._finished_with: tuple[Peer, ...] = ()
        self._waiting_since: float | None = None
        self._notices = Notices(world, world.me, ())
        self._overdue_step = -1

    async def prepare(self) -> None:
        world = self._world
        plan = self._plan
        own_plan = remaining(plan, world.members)
        preloaded = await self._preload(own_plan)
        self._first_parts = parts = self._executor(own_plan).assemble(clients=plan.peers, preloaded=preloaded)
        if (reader := self._reader(parts)) is not None and (restored := await world.run(reader.load_alone, LOAD)):
            step, meta = restored
            self._history.resume(step, reader.best_at(step))
            self._group.resume(parts, step, meta)
            self._restore(meta)
            world.event("resume", step=step)
        if world.members.mark == 0 or len(world.present) > len(world.peers):
            await self._group.measure(parts)  # before it asks to join, so that nobody waits for this

    def _restore(self, meta: Mapping[str, Any]) -> None:
        """Restore what `_shard_meta` has added to the group's metadata."""
        history = self._history
        history.attendance.restore(meta)
        if self._run_options.local_workers is not None and self._first_parts.trainer.holds_whole_model:
            serves_exhausted = self._run_options.serve and bool(meta.get("exhausted"))
            if history.is_at_end or serves_exhausted:
                history.record(Signal.MODEL_FINALISED)
                self._restored = True

    def _shard_meta(self, parts: Parts, done: int) -> dict[str, Any]:
        """The metadata of this member's shard."""
        history = self._history
        record = {attendance.KEY: asdict(history.attendance), "exhausted": history.lifecycle.budget_exhausted}
        return self._group.shard_meta(parts, done) | record

    async def regroup(self, *, after_serving: bool = False) -> Members:
        self._depart_if_asked()
        world = self._world
        before = world.members
        members = await world.regroup(self._history.done + self._ahead)
        if members == before and self._admits_before_first_step():
            self._ahead += 1
            return await world.regroup(self._ahead)
        return members

    def _depart_if_asked(self) -> None:
        if self._run_options.should_stop() and len(self._world.peers) > 1 and not self._departing:
            self._departing = True
            self._world.depart()

    def dropped(self) -> None:
        if self._run_options.should_stop():
            self._departing = True
            self._world.depart()

    @contextmanager
    def watching(self) -> Iterator[None]:
        hosted = self._run_options.local_workers is not None
        task = self._world.spawn(self._leave_in_time(), "leaving") if hosted else None
        try:
            with self._group.watching():
                yield
        finally:
            if task is not None:
                task.cancel()

    async def _leave_in_time(self) -> None:
        """Abort the attempt if this member was asked to stop but is kept from leaving, by a member that stalls or is
        receiving the model."""
        world = self._world
        while not self._run_options.should_stop():
            await world.sleep(POLL_S)
        await world.sleep(GRACE_SHARE * self._job.run.stop_grace)
        if len(world.peers) > 1 and world.me in world.peers:
            self._depart_if_asked()
            raise PeerLost(world.me, self._history.done, "was stopped")

    async def before_step(self) -> None:
        await self._group.await_transfers(self._history.done)

    def _needed(self) -> int:
        done = self._history.done
        return members_needed(self._job, done, min_members=self._min_members, assembled=self._assembled)

    def _lacks_members(self) -> bool:
        if self._history.has_final_model:
            return False
        return len(self._world.peers) < self._needed() or bool(self._missing_code)

    def stepping(self, t: int) -> None:
        self._group.current_step = t
        self._waiting_since = None

    async def _await_members(self) -> bool:
        world = self._world
        history = self._history
        if self._waiting_since is None:
            self._waiting_since = world.now()
        deadline = self._waiting_since + MEMBERS_WAIT_S
        fields = {"step": history.done, "steps": self._job.run.steps, "text": self._waiting_text()}
        self._run_options.tell(Report(kind="waiting", fields=fields))

        def stopped() -> bool:
            if world.now() > deadline:
                hint = "continue with --resume when the others are ready"
                wanted = f"members: {self._missing_code}" if self._missing_code else f"{self._needed()} members"
                raise UserError(f"waited {MEMBERS_WAIT_S / 3600:g} hours for {wanted}", hint=hint)
            self._depart_if_asked()
            return self._stops_all()

        with history.interval.untimed():
            has_changed = await self._await_change(stopped)
        await self._end_epoch(over=not has_changed)
        return has_changed

    def _waiting_text(self) -> str:
        if self._missing_code:
            return f"waiting for members: {self._missing_code}"
        world = self._world
        folder = self._run_options.folder
        text = f"waiting for members: {len(world.peers)} of {self._needed()} are in the run"
        absent = sorted(self._history.attendance.members.keys() - {*world.peers})
        if absent:
            text += f"; absent: {', '.join(absent)}"
        possible = members_needed(self._job, 0, min_members=1, assembled=False) <= len(world.peers)
        if possible and folder is not None and self._history.done:
            command = f"shoal join {quoted(str(folder.root))} --min-members {len(world.peers)}"
            text += f"; to go on without them, press Ctrl-C and run `{command}`"
        return text

    async def share_result(self) -> None:
        step = step_to_share(self._job, self._run_options, self._history)
        if step is not None and self._plan.experts is None:
            await share_best(self._group.training_world, self._job, self._run_options, step)

    async def leave(self, parts: Parts, *, over: bool) -> None:
        if over and self._history.has_final_model:
            self._finished_with = self._group.training_world.peers
        await self._end_epoch(over=over)

    async def _end_epoch(self, *, over: bool) -> None:
        done = self._history.done
        self._group.leave()
        await self._notices.end(done + self._ahead, done, over=over)

    def reported(self, report: Report) -> None:
        if report.kind in ("step", "eval"):
            self._notices.forward(report)

    async def await_change(self, phase: Phase) -> bool:
        match phase:
            case Phase.WAITING:
                return await self._await_members()
            case Phase.HANDING_OVER:
                return await self._await_handover()
            case _:
                return await self._await_change(self._run_options.should_stop)

    async def _await_handover(self) -> bool:
        """Ask for an epoch with the members on standby. If none is agreed in time, the run ends without them."""
        world = self._world
        deadline = world.now() + self._job.run.wait_deadline
        world.renew()
        return await self._await_change(lambda: world.now() > deadline)

    async def _await_change(self, stopped: Callable[[], bool]) -> bool:
        """Wait, without taking a step, until the world has other members. False if `stopped` is true before."""
        world = self._world
        members = self._world.members
        while not world.change_agreed():
            if stopped():
                return False
            await world.sleep(POLL_S)
        while await self.regroup() == members:
            self._ahead += 1
        return True

    async def enter(self, last: Parts | None) -> Epoch | None:
        while (epoch := await self._enter(last)) is None:
            if await self._stand_by(last or self._first_parts):
                return None
        return epoch

    async def _stand_by(self, parts: Parts) -> bool:
        """Show the workers' progress until the members change. Returns whether this member is done instead."""
        world = self._world
        history = self._history
        step = self._group.since
        world.event("standby", step=step)
        fields = {"step": step, "steps": self._job.run.steps, "text": "on standby"}
        self._run_options.tell(Report(kind="waiting", fields=fields))
        self._note(self._group.note, step)
        while not (notice := await self._notices.next(self._depart_if_asked)).last:
            if notice.report is not None:
                self._run_options.tell(notice.report)
                await self._group.probe(parts, notice.report.fields.get("step", 0))
        self._group.leave()
        self._ahead = max(0, world.members.since - history.done)
        if notice.over:
            self._note(LEFT_OUT, notice.step or step)
        return notice.over or world.me not in world.peers

    def _note(self, text: str, step: int) -> None:
        if text:
            self._run_options.tell(Report(kind="note", fields={"step": step, "text": text}))

    async def _enter(self, last: Parts | None) -> Epoch | None:
        """None if this member is on standby."""
        group = self._group
        history = self._history
        members = self._world.members
        parts = last or self._first_parts
        if self._world.me in members.bypassed:
            group.enter_bypassed(history.done)
            self._notices = Notices(self._world, self._plan.peers[0], ())
            return None
        by_member = await self._roll_call()
        calls = list(by_member.values())
        finishers = [call for call in calls if call.has_final_model(calls)]
        history.record_best(latest(call.best for call in finishers or calls))
        history.record_code_owners(peer for peer, call in by_member.items() if call.runs_shared_code)
        finished = any(call.finished for call in calls)
        if finished and not all(call.has_final_model(calls) for call in calls):
            self._prepare_handover(parts, has_final_model=by_member[self._world.me].has_final_model(calls))
        earliest = 0 if finished or has_sites(self._job) else members.since
        fields = {"ahead": self._ahead, "seen_to": history.reported_step, "unsaved": history.save_was_interrupted}
        fields["baseline_batches"] = history.baseline.batches
        parts, first_step = await group.enter(parts, history.done, earliest=earliest, finished=finished, **fields)
        self._notices = Notices(self._world, group.training_world.peers[0], group.standby)
        if self._world.me in group.standby:
            self._ahead = max(0, members.since - history.done)
            return None
        history.move_to(group.since)
        self._restored = self._restored and len(members.peers) == 1
        self._ahead = max(0, members.since - group.since)
        self._assembled = self._assembled or len(members.peers) >= self._min_members
        if finished:
            history.record(FinalModelShared(premature=not history.is_at_end))
            history.outdate_evaluation()
        lacks_members = self._lacks_members()
        return Epoch(
            world=group.training_world,
            plan=group.plan,
            parts=parts,
            first_step=first_step,
            baseline=group.fresh or group.baseline_from > 0,
            baseline_from=group.baseline_from,
            note="" if finished or lacks_members else group.note,
            progress=group.progress,
            saves_last=finished or history.is_at_end,
            is_alone=self._is_alone,
            lacks_members=lacks_members,
            is_settled=finished and all(call.idle for call in calls),
            hands_over=bool(group.standby) and group.hands_over,
            awaits_latecomers=self._run_options.serve,
            report_pending=group.report_pending,
            checkpoint_pending=group.checkpoint_pending,
            fields={} if last is None else {"kept": dict(group.inherited), "again": group.again, "twice": group.twice},
        )

    async def _roll_call(self) -> dict[Peer, RollCall]:
        """Every member's `RollCall`; none where it could not matter."""
        world = self._world
        history = self._history
        matters = has_sites(self._job) or self._job.run.keep_best or self._run_options.shared_code
        if self._run_options.local_workers is None and not matters:
            return {}
        history.attendance.add_members(world.peers)
        own = RollCall(
            attendance=history.attendance,
            min_members=self._job.data.min_members,
            assembled=self._assembled,
            finished=history.has_final_model,
            restored=self._restored,
            serves=self._run_options.serve,
            idle={*world.peers} <= {*self._finished_with},
            best=history.best,
            runs_shared_code=self._run_options.runs_shared_code,
        )
        tag = Tag(ROLL_CALL, part=(world.members.epoch,))
        calls = await all_gather(without_bypassed(self._group.world), tag, own)
        for call in calls.values():
            history.attendance.merge(call.attendance)
        self._min_members = min(call.min_members for call in calls.values())
        self._assembled = any(call.assembled for call in calls.values())
        return calls

    def _prepare_handover(self, parts: Parts, *, has_final_model: bool) -> None:
        """Members without the final model take it as it is. Whatever they have trained on their own is not merged into
        it, since others may have exported it."""
        if not has_final_model:
            self._group.lineage.forget()
            self._history.record(Signal.MODEL_SUPERSEDED)
            self._history.move_to(0)
        if not parts.mixing.traits.has_global_model:
            for block in parts.blocks:
                block.mixing_state.clear()  # or a joiner would get the model of the last outer step

    def may_repeat(self, error: PeerError) -> bool:
        """A step that waited too long for its sums is tried once more, with a method for the links as they are now."""
        is_first_time = self._overdue_step != self._history.done
        self._overdue_step = self._history.done
        return isinstance(error, Late) and is_adaptive(self._job) and not self._is_alone and is_first_time

    async def recover(self, last: Parts | None, error: PeerError) -> None:
        if not isinstance(error, PeerLost):
            self._group.distrust(error.peer)
        if not self._history.has_final_model:
            self._history.move_to(await self._group.lineage.recover(last or self._first_parts, self._history.done))

    def saver(
        self, epoch: Epoch, on_saved: Callable[[int, Path], None], on_failed: Callable[[int, str], None]
    ) -> Saver | None:
        folder = self._run_options.folder
        local = self._run_options.local_workers
        if folder is None or epoch.parts.loaded is None:
            return None
        kind = ReplicaSaver if epoch.parts.trainer.holds_whole_model else Saver
        saver = kind(epoch.world, self._job, epoch.parts, folder.checkpoints, on_saved, on_failed)
        saver.extra_meta = partial(self._shard_meta, epoch.parts)
        saver.settles = not epoch.parts.mixing.traits.alone
        if local is not None:
            saver.peers = tuple(peer for peer in saver.peers if peer in local)
        return saver

    def _stops_all(self) -> bool:
        """Only the last member stops the run; any other leaves it."""
        return self._run_options.should_stop() and len(self._world.peers) == 1

    def outcome(self, outcome: Outcome) -> Outcome:
        outcome = replace(outcome, again=self._group.again, twice=self._group.twice)
        if not has_sites(self._job):
            return outcome
        record = self._history.attendance
        return replace(outcome, rounds=record.rounds, member_rounds=dict(sorted(record.members.items())))
