"""A member that has finished an elastic run without the host keeps the result for it.

Meanwhile it holds no model and takes no step: it only stays a member. When another member begins a meeting, it resumes
from its last checkpoint, as ``shoal join --serve`` would, and finishes the run again with that member.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial

from shoal.core.world import Members, Payload, Peer, Tag, Work, World
from shoal.elastic.closing import FINISHED_APART, RECONNECT_DEADLINES
from shoal.elastic.layout import is_pooled
from shoal.elastic.meeting import has_begun
from shoal.elastic.paths import LastingCuts
from shoal.elastic.replicas.lost_steps import DISCARDED
from shoal.errors import PeerLost
from shoal.job import Job
from shoal.runtime.loop.epoch import RunOptions
from shoal.runtime.loop.history import History
from shoal.runtime.loop.log_exchange import late_savers
from shoal.runtime.loop.report_fields import ServingFields
from shoal.runtime.loop.reporting import Outcome, Report
from shoal.utils.text import names

POLL_S = 0.2
RELIEF = "keeper-relief"
TakePart = Callable[[RunOptions, History], Awaitable[Outcome]]


class ResultKeeper:
    """Keeps a worker in a finished run until the host has received the result.

    Args:
        take_part: runs the worker from loading its model to its outcome, and keeps no reference to that model.
        history: of the run that has ended.
    """

    def __init__(self, world: World, job: Job, run_options: RunOptions, take_part: TakePart, history: History) -> None:
        self._world = world
        self._job = job
        self._run_options = run_options
        self._take_part = take_part
        self._history = history
        self._deadline = world.now() + run_options.keep_s
        self._cuts = LastingCuts(world, RECONNECT_DEADLINES * job.run.peer_deadline)
        self._relieved = set[Peer]()

    async def keep(self, outcome: Outcome) -> Outcome:
        """Stay in the run until the host has the result, or until this member gives up. Returns `outcome`, with the
        members that still lack the result."""
        world = self._world
        if not world.open or outcome.stopped or outcome.checkpoint is None or self._run_options.should_stop():
            return outcome
        if not self._is_owed_to_host and await self._has_admitted_latecomer():
            outcome = await self._hand_over() or outcome
        while self._is_owed_to_host and world.me in world.peers and not self._has_given_up():
            await world.run(self._run_options.on_rest, Work("unload", slow=True))
            self._announce()
            if await self._await_meeting():
                outcome = await self._hand_over() or outcome
        if self._is_owed_to_host and world.now() >= self._deadline:
            self._note(f"{self._history.attendance.hosts[0]} has not returned")
        return replace(outcome, missing=self._history.attendance.missing(outcome.step))

    @property
    def _lacking(self) -> set[Peer]:
        """The present members that are not known to have the result."""
        return {*self._world.peers} - {*self._history.attendance.complete}

    @property
    def _is_owed_to_host(self) -> bool:
        run_options = self._run_options
        history = self._history
        if run_options.is_host or history.has_server:
            return False
        return bool(run_options.keep_s) and history.attendance.is_owed(history.done)

    def _has_given_up(self) -> bool:
        world = self._world
        return self._run_options.should_stop() or world.now() >= self._deadline or bool(world.inbox(RELIEF))

    async def _has_admitted_latecomer(self) -> bool:
        """Whether the members agreed to admit another during the last step. Left to itself, it would repeat the last
        steps, or wait in vain with a part of a pool's state."""
        world = self._world
        before = world.peers
        if world.me not in before or not world.change_agreed():
            return False
        await self._enter_next_epoch()
        return world.me in world.peers and bool(self._lacking - {*before})

    async def _enter_next_epoch(self) -> None:
        members = self._world.members
        clock = members.since
        while await self._world.regroup(clock) == members:
            clock += 1

    async def _await_meeting(self) -> bool:
        """Wait until a member needs the result or begins a meeting. Returns False if this member gives up first, or
        hears that the host has the result."""
        world = self._world
        finished_with = world.members
        while world.me in (await world.regroup(world.members.since)).peers:
            with suppress(PeerLost):
                return await world.attempt(self._watch(finished_with))
        return False

    async def _watch(self, finished_with: Members) -> bool:
        world = self._world
        while not self._has_given_up():
            self._history.attendance.add_results(self._history.done, late_savers(world))
            if not self._is_owed_to_host:
                break
            if world.members != finished_with and (self._lacking or has_begun(world)):
                return True
            if world.change_agreed():
                await self._enter_next_epoch()
            else:
                await self._relieve_unreached()
                await world.sleep(POLL_S)
        return False

    async def _relieve_unreached(self) -> None:
        """Tell the members that the host cannot reach to leave, since it can join only then. Those of a pool stay,
        because they may have the only copy of a shard."""
        cuts = {} if is_pooled(self._job) else self._cuts.poll()
        unreached = {peer for host in self._history.attendance.hosts for peer in cuts.get(host, ())}
        for peer in sorted(unreached - self._relieved):
            self._relieved.add(peer)
            await self._world.send(peer, Tag(RELIEF), Payload((), 0))

    async def _hand_over(self) -> Outcome | None:
        """Resume from the last checkpoint and finish the run again, which gives the present members the result.

        Returns:
            The new outcome if they have a later end, to which this member has then trained on with them.
        """
        lacking = self._lacking
        history = History(self._world, self._job, self._history.revision, self._history.watch)
        history.attendance.merge(self._history.attendance)
        history.record_evaluation_report(self._history.evaluation)
        if lacking:
            self._note(f"loading the final model for {names(sorted(lacking))}")
        run_options = replace(
            self._run_options,
            resume=True,
            is_kept=True,
            serve=False,
            mailbox=None,
            tell=partial(self._show_waits, history),
            show_activity=lambda activity: None,
        )
        outcome = await self._take_part(run_options, history)
        if history.was_extended:
            self._history = history
            self._deadline = self._world.now() + run_options.keep_s
            return outcome
        self._history.record_hand_over(history)
        if received := lacking & {*history.attendance.complete}:
            self._note(f"the final model has reached {names(sorted(received))}")
        return None

    def _show_waits(self, history: History, report: Report) -> None:
        """Show only waits, failed saves and lost work, unless the run trains on. The user has seen the other reports
        when it first finished."""
        is_about_loss = str(report.fields.get("text")).endswith((FINISHED_APART, DISCARDED))
        if history.was_extended or report.kind in ("waiting", "unsaved") or is_about_loss:
            self._run_options.tell(report)

    def _announce(self) -> None:
        fields: ServingFields = {
            "step": self._history.done,
            "chat": False,
            "host": self._history.attendance.hosts[0],
            "keep_s": self._deadline - self._world.now(),
        }
        self._run_options.tell(Report(kind="serving", fields=fields))

    def _note(self, text: str) -> None:
        self._run_options.tell(Report(kind="note", fields={"step": self._history.done, "text": text}))
