"""Bookkeeping for the end of an elastic run: which members still need the final model, how much work each has done, and
whether the host wants to end the run early."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from shoal.core.world import Peer
from shoal.elastic.clock import RegroupClock
from shoal.elastic.departure import Departure
from shoal.elastic.layout import MemberContext
from shoal.elastic.reports import Reports, final_holders, servers
from shoal.runtime.loop.lifecycle import Signal
from shoal.runtime.loop.reporting import Report, except_for
from shoal.utils.files import write_whole
from shoal.utils.text import names

RECONNECT_DEADLINES = 5
"""The time, in multiples of ``run.peer_deadline``, in which a member that has woken up or was started again reconnects
to the others. Those behind routers must call it."""
LONGEST_CALL_WAIT_S = 20.0
"""The limit of that time after a start. The others have been calling since they lost this member."""
MAY_HAVE_FINISHED = "the other members do not answer, and may have finished the run; looking for them"
FINISHED_APART = "the others have finished with another model while they were cut off; this machine keeps its own"
FINISHING_APART = "members that have trained on while they were cut off have another model"
NOTHING_TO_END = "no other member answers, so there is nothing to end"


class RunEnding:
    """One worker's state for the end of the run, kept across epochs."""

    def __init__(self, member: MemberContext) -> None:
        self._member = member
        self._world = member.world
        self._history = member.history
        self._run_options = member.run_options
        self._has_reported_ending = False
        self._serving: set[Peer] = set()
        """The other members of the last meeting that would send this one the final model after the last step."""
        self._has_failed = False
        """Whether a failure has ended the epoch since that meeting."""
        self._expects_until = 0.0
        """The time until which this member, which is without the others, waits to meet them again."""
        self._came_to_end = False
        """Whether it was started only to end the run, and has met no other member since."""

    def record_start(self) -> None:
        """The checkpoint is loaded. Members that were in the run when it was saved may have gone on."""
        local_workers = self._run_options.local_workers
        if local_workers is None or not self._run_options.resume or self._run_options.is_kept:
            return
        self._came_to_end = self._run_options.ends_run()
        if (file := self._ended_file) is not None and not self._came_to_end:
            with suppress(OSError):
                file.unlink()
        may_repeat_steps = self._unreached(local_workers) and not self._history.has_final_model
        if self._came_to_end or may_repeat_steps:
            self._expect_others(LONGEST_CALL_WAIT_S)

    @property
    def _ended_file(self) -> Path | None:
        """Lists the members that the host's last ending has not reached. Its checkpoint may be older than that."""
        folder = self._run_options.folder
        return folder.ended if folder is not None and self._run_options.is_host else None

    def _unreached_before(self) -> tuple[Peer, ...] | None:
        """The members in `_ended_file`; None unless the host has ended the run since it last took part."""
        if (file := self._ended_file) is not None:
            with suppress(OSError, ValueError):
                listed = file.read_text("utf-8").splitlines()
                return tuple(peer for peer in listed if not self._run_options.is_expelled(peer))
        return None

    def _expect_others(self, longest_s: float = math.inf) -> None:
        wait_s = min(longest_s, RECONNECT_DEADLINES * self._member.job.run.peer_deadline)
        self._expects_until = self._world.now() + wait_s

    def _unreached(self, present: Iterable[Peer]) -> tuple[Peer, ...]:
        """The members that are not `present`, but may be training."""
        attendance = self._history.attendance
        absent = attendance.members.keys() - {*attendance.departed, *present}
        return tuple(sorted(peer for peer in absent if not self._run_options.is_expelled(peer)))

    def _others(self, peers: Iterable[Peer]) -> set[Peer]:
        """Those of `peers` that are on other machines."""
        return {*peers} - {self._world.me, *(self._run_options.local_workers or ())}

    async def await_callers(self, clock: RegroupClock) -> bool:
        """Put off the meeting in which a host would end the run only for itself. Returns whether others have come."""
        if not self._expects_others or not self._run_options.ends_run() or self._others(self._world.peers):
            return False
        self._member.show_wait("waiting for the other members to call, in order to end the run")
        return await clock.await_change(lambda: not self._expects_others)

    async def postpones_end(self, clock: RegroupClock) -> bool:
        """As `Membership.postpones_end`."""
        world = self._world
        if world.is_interrupted() and self._others(world.present) and not self._others(world.peers):
            await clock.regroup(clock.now)  # raises: the others take in this member, which has computed without a pause
        if self._expects_others:
            self._member.show_wait("looking for the other members, which may have finished the run")
            if await clock.await_change(lambda: not self._expects_others):
                return True
        self._note_absent_members()
        self._history.attendance.add_departures(self._world.peers)  # for the last checkpoint
        return False

    def _note_absent_members(self) -> None:
        """Warn those who may be finishing only a copy of the run: the members without the host, and a host that has
        lost most members."""
        history = self._history
        present = self._world.peers
        if history.has_final_model or self._run_options.is_kept or self._run_options.local_workers is None:
            return
        unreached = self._unreached(present)
        hosts = {*history.attendance.hosts}
        if hosts.isdisjoint(present):
            is_copy = len(unreached) >= len(present) or not hosts.isdisjoint(unreached)
        else:
            is_copy = len(unreached) > len(present)
        if is_copy:
            self._member.note(f"finishing without an answer from {names(unreached)}; {FINISHING_APART}")

    def part_from(self, rivals: Collection[Peer], departure: Departure, *, is_sharded: bool) -> None:
        """Bring about an epoch in which only one final model is left. A rival whose user may have exported its model
        leaves with it, as does one that has stored a pool's. Any other gives its model up."""
        self._member.monitor.stop()
        if self._world.me not in rivals:
            return
        if is_sharded or self._run_options.is_kept or self._run_options.serve:
            self._member.note(FINISHED_APART)
            departure.dismiss()
        else:
            self._history.record(Signal.MODEL_SUPERSEDED)
            self._member.monitor.renew("this member has finished with another model")

    def end_for_all(self, host: Peer, reports: Reports[Any], step: int) -> None:
        """Record and announce that `host` has ended the run for the members that have sent these `reports`."""
        unreached = self._unreached(reports)
        self._history.attendance.add_departures(reports)
        if self._came_to_end:
            if (before := self._unreached_before()) is not None:
                unreached = before
            failed = f"no other member answers, so the run was not ended; {names(unreached)} may train on"
            self._member.note(failed if unreached else NOTHING_TO_END, step)
            return
        self._history.record_ending(host, unreached)
        if (file := self._ended_file) is not None:
            with suppress(OSError):  # on a full disk, a second ending only warns without cause
                write_whole(file, "".join(f"{peer}\n" for peer in unreached))
        scope = f", {except_for(unreached)}" if unreached else " for all members"
        self._member.note(f"{host} has ended the run{scope}", step)

    def end_while_bypassed(self, host: Peer) -> None:
        """Record and announce that `host` has ended the run at a meeting that has bypassed this member."""
        self._history.record_ending(host, ())
        self._member.note(f"{host} has ended the run")

    def wishes_to_end(self) -> bool:
        """Whether this member's user has asked to end the run. The caller must put the answer into its report."""
        self._has_reported_ending = self._run_options.ends_run()
        return self._has_reported_ending

    def poll(self) -> None:
        """Record who has left, and ask for a meeting if the host wishes to end the run."""
        self._history.attendance.add_departures(self._world.departed)
        if not self._has_reported_ending and self._run_options.ends_run():
            self._member.monitor.renew("the host ends the run")

    def record_failure(self) -> None:
        self._has_failed = True

    def learn_from(self, reports: Reports[Any]) -> None:
        """Merge the members' attendance, and record which of them are hosts and which have the final model."""
        attendance = self._history.attendance
        for report in reports.values():
            attendance.merge(report.progress.attendance)
        attendance.add_departures(self._world.departed, returned={*self._world.peers} - {*self._world.departed})
        if hosts := tuple(peer for peer, report in reports.items() if report.wishes.is_host):
            attendance.hosts = hosts
        elif not attendance.hosts and self._run_options.keep_s and reports.keys().isdisjoint(self._member.plan.peers):
            attendance.hosts = self._member.plan.peers  # it has begun the run, and went before it could report
        if holders := _result_holders(reports):
            final = reports[holders[0]].progress.attendance
            attendance.adopt_work(final)
            attendance.add_results(attendance.complete_at, (), unsaved=reports.keys() - {*holders})
        self._run_options.on_work(attendance.work)
        self._record_servers(reports)

    def _record_servers(self, reports: Reports[Any]) -> None:
        run_options = self._run_options
        if others := self._others(reports):
            self._expects_until = 0.0
            self._came_to_end = False
        elif run_options.is_host and self._has_failed and not all(map(run_options.is_expelled, self._serving)):
            self._expect_others()
            self._member.note(MAY_HAVE_FINISHED)
        keepers = {peer for peer in others if reports[peer].wishes.keeps and run_options.is_host}
        self._serving = keepers | (servers(reports) & others)
        self._history.record_servers(servers(reports) & others)
        self._has_failed = False

    @property
    def _expects_others(self) -> bool:
        """Whether this member should not yet finish alone, since the others may have finished with another model."""
        return self._world.now() < self._expects_until and not self._run_options.should_stop()

    @property
    def can_fetch_result(self) -> bool:
        """Whether the run has ended without giving this member its model, which another one will hand over."""
        has_result = self._world.me in self._history.attendance.complete and self._history.is_at_end
        return bool(self._serving) and not has_result and not self._run_options.should_stop()

    def observe(self, report: Report) -> None:
        """Record the work or the evaluation in a `report` that was shown to the user."""
        if (fields := report.step_fields) is not None:
            self._history.attendance.add_work(fields["step"], fields.get("flops", {}))
            self._run_options.on_work(self._history.attendance.work)
        elif report.kind == "eval":
            self._history.record_evaluation_report(report.fields)

    def adopt_evaluation(self, reports: Reports[Any]) -> None:
        """Take the final model's evaluation along with the model, since this member's device may be very slow."""
        history = self._history
        holders = _result_holders(reports)
        evaluations = (reports[peer].progress.evaluation for peer in holders or reports)
        evaluation = next((each for each in evaluations if each.get("step") == history.done), None)
        if evaluation is None or not isinstance(loss := evaluation.get("loss"), float):
            return
        if holders:  # otherwise a failure may have kept the stages from comparing it with the best
            history.record_evaluation(history.done)
        history.record_eval_loss(loss)
        if evaluation != history.evaluation:
            history.record_evaluation_report(evaluation)
            self._member.tell(Report.unchecked("eval", evaluation))


def _result_holders(reports: Reports[Any]) -> list[Peer]:
    """The members that hold the final model, or have kept a pool's last checkpoint."""
    return final_holders(reports) or [peer for peer, report in reports.items() if report.progress.is_kept]
