"""The membership policy of every elastic run.

Each membership epoch begins in the same way: the members report, one of them decides, the layout moves the training
state, and each member acts in its role. It takes steps, follows those that do, or waits for further members. A failure
at any point starts this over.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

from shoal.core.world import Members, Peer
from shoal.elastic.clock import POLL_S, RegroupClock
from shoal.elastic.closing import RunEnding
from shoal.elastic.decision import Decision, Role, bypass_reason
from shoal.elastic.departure import Departure
from shoal.elastic.lapses import Lapses
from shoal.elastic.layout import ElasticLayout, Idle, MemberContext
from shoal.elastic.meeting import EpochMeeting
from shoal.elastic.paths import PathWatch
from shoal.elastic.reports import MemberProgress, MemberReport, Reports, Stock, Wishes, agreed_best, have_assembled
from shoal.elastic.returning import Returning
from shoal.elastic.revising import Reviser
from shoal.elastic.views import without_bypassed
from shoal.errors import LACKS_MEMBERS, PeerError, PeerLost, UserError
from shoal.runtime.hooks.federation import has_sites, members_needed
from shoal.runtime.loop.checkpointing import OnSaved, Saver
from shoal.runtime.loop.epoch import Epoch
from shoal.runtime.loop.lifecycle import Phase
from shoal.runtime.loop.membership import Membership
from shoal.runtime.loop.reporting import Outcome, Report
from shoal.runtime.loop.returns import GoingBack
from shoal.runtime.loop.stopping import Stopping
from shoal.runtime.step.setup import Parts
from shoal.utils.system import quoted
from shoal.utils.text import names

MEMBERS_WAIT_S = 24 * 3600.0
"""The longest time that a run waits for more members: the default lifetime of an invitation."""


class Controller[HeldT, OrderT](Membership):
    """Takes one worker from each membership epoch to the next."""

    def __init__(self, member: MemberContext, layout: ElasticLayout[HeldT, OrderT]) -> None:
        self._member = member
        self._layout = layout
        self._world = member.world
        self._history = member.history
        self._run_options = member.run_options
        self._supply = member.supply
        self._ending = RunEnding(member)
        self._reviser = Reviser(member)
        self._returning = Returning(member, is_sharded=layout.is_sharded)
        self._paths = PathWatch(member)
        self._clock = RegroupClock(member.world, member.history)
        self._departure = Departure(member, is_sharded=layout.is_sharded)
        self._previous: Decision[OrderT] | None = None
        self._known_epoch = -1
        """The last decision that was carried out, and its epoch."""
        self._announced: object = None
        """The roles and the plan that were last announced to the user."""
        self._lapses = Lapses()
        self._assembled = False
        self._has_served = False
        self._is_training = False
        self._lacking = ""
        self._waiting_since: float | None = None

    async def prepare(self) -> None:
        world = self._world
        has_returned = self._history.watch.has_returned
        will_train = not (self._run_options.is_kept or self._run_options.ends_run())
        measures = (
            will_train and not has_returned and (world.members.mark == 0 or len(world.present) > len(world.peers))
        )
        await self._layout.prepare(measures=measures)
        if has_returned:
            self._clock.align()
        self._update_rules()
        if measures:
            await self._member.monitor.links.survey()
        self._ending.record_start()

    def _update_rules(self) -> None:
        """Let the decisions follow the present revision of the settings, and the returns."""
        self._layout.rules.job = self._member.job
        if self._supply is not None:
            self._supply.order = replace(self._supply.order, offset=self._history.watch.returns.offset)
        self._layout.rules.block_order = self._supply and self._supply.order

    # ------------------------------------------------------------------------------------------------- between epochs

    async def enter(self, last: Parts | None) -> Epoch | None:
        world = self._world
        clock = self._clock
        while world.me in world.peers and self._history.watch.pending is None:
            if await self._paths.await_connection(clock, MEMBERS_WAIT_S) or await self._ending.await_callers(clock):
                continue
            match await self._begin(last):
                case Epoch() as epoch:
                    self._is_training = True
                    return epoch
                case Idle() as idle:
                    goes_on = not idle.is_over and await self._stay_idle(idle)
                case None:
                    goes_on = await self._follow(last)
            if not goes_on:
                break
        if self._history.watch.pending is not None:
            raise GoingBack
        return None

    async def _begin(self, last: Parts | None) -> Epoch | Idle | None:
        """Report, decide and move. Returns as `ElasticLayout.move`."""
        world = self._world
        layout = self._layout
        self._stop_supply()
        if world.me in world.members.bypassed:
            self._begin_bypassed()
            return None
        monitor = self._member.monitor
        monitor.meet()
        stock = Stock() if self._supply is None else await self._supply.report()
        meeting = EpochMeeting(self._member, layout, last)
        reports = await meeting.reports(await layout.report(last, replace(self._report(), stock=stock)))
        reports = self._reviser.agree(reports)
        if self._returning.agree(reports, partial(layout.drawn_samples, reports)):
            return Idle()
        self._update_rules()
        if rivals := layout.rival_holders(reports):
            self._ending.part_from(rivals, self._departure, is_sharded=layout.is_sharded)
            return Idle()
        self._learn_from(reports)
        decider = layout.rules.decider(reports)
        decision = layout.reviewed(reports, await meeting.decision(reports, self._previous, decider))
        self._departure.record_role()
        if world.me in decision.leaving:
            self._departure.dismiss()
        if decision.ended_by:
            if layout.is_sharded:  # a pool saves its shards together, whereas a replica is saved as its member leaves
                await layout.move(last, reports, decision, decider)
            else:
                await meeting.confirm_ending(decision.ended_by)
            await self._member.notices.end_run(decision.ended_by)
            self._ending.end_for_all(decision.ended_by, reports, decision.step)
            return Idle(is_over=True)
        self._paths.note_slow_paths(reports, decision.step)
        monitor.decided(decision, reports)
        entry = await layout.move(last, reports, decision, decider)
        self._clock.align()
        self._ending.adopt_evaluation(reports)
        if isinstance(entry, Idle):
            monitor.stop()
            self._lacking = entry.lacking
            return entry
        monitor.begin(layout.forecast(reports, decision), self._outline(decision))
        self._reviser.begin(decision)
        if not decision.lacking:
            self._history.watch.begin_epoch(decision.step)
        self._previous = decision
        self._known_epoch = world.members.epoch
        self._lacking = decision.lacking if entry is not None and entry.lacks_members else ""
        if not self._lacking:
            self._waiting_since = None
        self._member.notices.begin(decision.active[0], decision.followers)
        note = self._unannounced_reason(decision)
        if entry is not None:
            return replace(entry, note=note)
        if note:
            self._member.note(note, decision.step)
        return None

    def _stop_supply(self) -> None:
        """Stop the transfers of data shards, which would disturb a meeting's measurement of the links."""
        if self._supply is not None:
            self._supply.stop()

    def _begin_bypassed(self) -> None:
        member = self._member
        self._layout.bypassed()
        member.monitor.begin_bypassed()
        self._clock.align()
        self._announced = None
        member.notices.begin(member.plan.peers[0], ())
        member.note(bypass_reason([self._world.me]))

    def _report(self) -> MemberReport[None]:
        """The parts of this member's report that do not depend on the layout."""
        history = self._history
        run_options = self._run_options
        history.attendance.add_members(self._world.peers)
        progress = MemberProgress(
            known_epoch=self._known_epoch,
            due=self._clock.due_step,
            seen_to=history.reported_step,
            unsaved=history.save_was_interrupted,
            has_baseline=history.has_baseline,
            baseline_batches=history.baseline.batches,
            best=history.best,
            attendance=history.attendance,
            lapses=self._lapses.report(self._world.members, self._world.now()),
            assembled=self._assembled,
            finished=history.has_final_model,
            is_kept=self._is_kept,
            evaluation=history.evaluation if self._has_last_evaluation else {},
            settled=self._has_served,
            verdict=history.watch.verdict(history.done),
        )
        progress = self._reviser.completed(progress)
        wishes = Wishes(
            leaving=self._departure.wishes_to_leave(),
            serves=run_options.serve,
            keeps=run_options.keep_s > 0,
            is_host=run_options.is_host,
            ends=self._ending.wishes_to_end(),
            min_members=self._member.job.data.min_members,
            runs_shared_code=run_options.runs_shared_code,
        )
        return MemberReport(held=None, links=self._member.monitor.links.report(), progress=progress, wishes=wishes)

    @property
    def _is_kept(self) -> bool:
        return self._run_options.is_kept and not self._history.was_extended

    @property
    def _has_last_evaluation(self) -> bool:
        """Whether this member's evaluation can be that of the final model. A pool's model is final with its last step,
        whereas replicas must first agree on it."""
        is_last = self._layout.is_sharded and self._history.is_at_end
        return is_last or self._history.has_final_model or self._is_kept

    def _learn_from(self, reports: Reports[HeldT]) -> None:
        history = self._history
        self._ending.learn_from(reports)
        history.record_best(agreed_best(reports))
        wishes = {peer: report.wishes for peer, report in reports.items()}
        history.record_code_owners(peer for peer, each in wishes.items() if each.runs_shared_code and not each.leaving)
        self._assembled = have_assembled(reports)

    def _unannounced_reason(self, decision: Decision[OrderT]) -> str:
        """The reason of `decision`, unless the user has heard it or nobody will train."""
        outline = self._outline(decision), self._world.members.bypassed
        if outline == self._announced or self._lacking or self._history.has_final_model:
            return ""
        self._announced = outline
        return decision.reason

    def _outline(self, decision: Decision[OrderT]) -> object:
        assert decision.order is not None
        return decision.roles, self._layout.rules.outline(decision.order)

    # -------------------------------------------------------------------------------------------- without taking steps

    async def _follow(self, last: Parts | None) -> bool:
        """Show the others' progress until their epoch ends. Returns whether the run goes on."""
        while True:
            notice = await self._member.notices.next(self._poll)
            if notice.ends:
                self._ending.end_while_bypassed(self._member.notices.leader)
                return False
            if notice.clock is not None and not notice.over:
                await self._clock.regroup(notice.clock)
            if notice.report is not None:
                self._run_options.tell(self._with_own_traffic(notice.report))
                self._ending.observe(notice.report)
                self._reviser.observe(notice.report)
                if self._supply is not None and (fields := notice.report.step_fields) is not None:
                    self._supply.advance(fields["step"])
            fetches_result = notice.over and not self._layout.is_sharded and self._ending.can_fetch_result
            await self._layout.follow(last, replace(notice, over=False) if fetches_result else notice)
            if notice.clock is not None:
                self._layout.leave(None, over=notice.over)
                self._clock.align()
                return await self._ask_for_epoch() if fetches_result else not notice.over

    def _with_own_traffic(self, report: Report) -> Report:
        if report.kind != "step" or self._run_options.local_workers is None:
            return report
        traffic = {"local_sent_bytes": self._world.sent_bytes, "local_received_bytes": self._world.received_bytes}
        return report.with_fields(traffic)

    async def _stay_idle(self, idle: Idle) -> bool:
        """Wait for other members, in an epoch without a plan. Returns whether they have changed."""
        members = self._world.members
        self._member.notices.begin(without_bypassed(self._world).members.leader, members.bypassed)
        if idle.lacking:
            self._world.event("waiting", why=idle.lacking)
        self._begin_waiting()
        if idle.is_finished and self._run_options.serve:
            self._member.tell(Report(kind="serving", fields={"step": self._member.history.done, "chat": False}))
        if not await self._await_members():
            return False
        await self._member.notices.end(self._clock.last, self._history.done, over=False)
        if self._world.me in self._world.peers:
            self._member.show_wait(f"measuring links and planning for {names(self._world.peers)}")
        return True

    async def await_change(self, phase: Phase) -> bool:
        match phase:
            case Phase.WAITING:
                self._begin_waiting()
                with self._history.interval.untimed():
                    has_changed = await self._await_members()
                await self._end_epoch(None, over=not has_changed)
                return has_changed
            case Phase.HANDING_OVER:  # if no epoch with the members on standby is agreed in time, they are left out
                return await self._ask_for_epoch()
            case _:
                return await self._clock.await_change(self._run_options.should_stop)

    async def _ask_for_epoch(self, reason: str = "members on standby lack the final model") -> bool:
        """Ask for an epoch after the last step. Returns False if none is agreed in time."""
        world = self._world
        deadline = world.now() + self._member.job.run.wait_deadline
        self._member.monitor.renew(reason)
        return await self._clock.await_change(lambda: world.now() > deadline)

    async def postpones_end(self) -> bool:
        watch = self._history.watch
        if watch.history.is_alarmed or watch.is_failure_common:
            return await self._ask_for_epoch("the model may not be sound")
        watch.fail_alone(has_own_folder=False, can_retry=False)
        return await self._ending.postpones_end(self._clock)

    def _begin_waiting(self) -> None:
        if self._waiting_since is None:
            self._waiting_since = self._world.now()
        if self._lacking:
            self._member.show_wait(f"{LACKS_MEMBERS}: {self._lacking}{self._advice()}")

    async def _await_members(self) -> bool:
        world = self._world
        assert self._waiting_since is not None
        deadline = self._waiting_since + MEMBERS_WAIT_S

        def stopped() -> bool:
            if world.now() > deadline:
                problem = f"waited {MEMBERS_WAIT_S / 3600:g} hours for more members: {self._lacking}"
                raise UserError(problem, hint="continue with --resume when more members are ready")
            if self._lacking and self._supply is not None and (error := self._supply.lasting_failure()):
                self._history.record_error(error)
            self._poll()
            return self._run_options.should_stop() and len(world.peers) == 1

        return await self._clock.await_change(stopped)

    def _advice(self) -> str:
        """A hint on how to continue with only the present members, if a run with private data can; otherwise empty."""
        job = self._member.job
        folder = self._run_options.folder
        count = len(self._world.peers)
        is_possible = has_sites(job) and members_needed(job, 0, min_members=1, assembled=False) <= count
        if not is_possible or folder is None or not self._history.done:
            return ""
        command = f"shoal join {quoted(str(folder.root))} --min-members {count}"
        return f"; to go on without them, press Ctrl-C and run `{command}`"

    def _poll(self) -> None:
        self._warn_host()
        self._departure.depart_if_asked()
        self._poll_others()

    def _poll_others(self) -> None:
        if self._paths.poll() and self._paths.must_wait:
            self._member.monitor.renew("this member reaches only some of the others")
        self._ending.poll()
        self._reviser.poll()
        self._returning.poll()
        self._layout.poll()

    def _warn_host(self) -> None:
        if self._supply is not None:
            self._supply.warn_if_leaving()

    def _readmit_steady_members(self) -> None:
        """The first worker asks for an epoch when a member without samples has stopped failing."""
        workers = () if self._previous is None else self._previous.with_role(Role.WORKER)
        recovered = [peer for peer in self._lapses.take_recovered(self._world.now()) if peer not in workers]
        if recovered and workers[:1] == (self._world.me,):
            self._member.monitor.renew(f"the connection to {names(recovered)} has become steady")

    # ------------------------------------------------------------------------------------------------- while training

    async def regroup(self, *, after_serving: bool = False) -> Members:
        if after_serving:
            self._has_served = True
            self._clock.advance()
        if not self._layout.is_sharded:
            self._poll()
        elif self._is_training:
            self._warn_host()
            self._departure.hand_over_if_asked()
            self._poll_others()
        before = self._world.members
        members = await (self._clock.regroup(self._clock.now) if self._is_training else self._await_agreement())
        if members == before and self._admits_before_first_step():
            self._clock.advance()
            return await self._clock.regroup(self._clock.now)
        return members

    async def _await_agreement(self) -> Members:
        """Between attempts, wait to be admitted, or for the members that are left after a failure."""

        async def watch() -> None:
            while True:
                await self._world.sleep(POLL_S)
                self._paths.poll()
                self._departure.end_wait_if_asked()

        watching = self._world.spawn(watch(), "agreement")
        try:
            return await self._clock.regroup(self._clock.now)
        finally:
            watching.cancel()

    def _admits_before_first_step(self) -> bool:
        """Whether members have asked to join while this one, alone, was evaluating the initial model. `World.regroup`
        admits them with its next number, so the clock must advance for them to take part in the first step."""
        history = self._history
        is_evaluating = history.has_baseline or (history.done == 0 and history.baseline.batches > 0)
        return is_evaluating and len(self._world.peers) == 1 and self._world.change_agreed()

    async def before_step(self) -> None:
        self._readmit_steady_members()
        await self._layout.before_step()
        if self._supply is not None:
            can_stop = len(self._world.peers) == 1 and not self._layout.is_sharded
            await self._supply.before_step(self._history.done, can_stop=can_stop)

    def reported(self, report: Report) -> None:
        self._layout.reported(report)
        self._ending.observe(report)
        self._reviser.observe(report)
        if report.kind == "serving":  # no step is overdue any more
            self._member.monitor.stop()
        if report.kind in self._layout.forwarded:
            self._member.notices.forward(report, self._member.job.run.steps)

    def saver(self, epoch: Epoch, on_saved: OnSaved) -> Saver | None:
        return self._layout.saver(epoch, on_saved)

    def stopping(self, epoch: Epoch, before: Stopping | None) -> Stopping:
        return self._layout.stopping(epoch, before)

    def leader(self) -> tuple[Peer | None, str]:
        if self._lacking:
            return None, f"{LACKS_MEMBERS}: {self._lacking}"
        leader = self._layout.leader() if self._waiting_since is None else None
        return leader, "" if leader else "the members are loading their layers"

    async def share_result(self) -> None:
        await self._layout.share_result()

    def outcome(self, outcome: Outcome) -> Outcome:
        world = self._world
        record = self._history.attendance
        goes_on = world.me not in world.peers and bool({*world.peers} - {*(self._run_options.local_workers or ())})
        outcome = replace(outcome, work=dict(record.work), ended_by=self._history.ended_by, goes_on=goes_on)
        outcome = self._layout.outcome(replace(outcome, unreached=self._history.unreached))
        if not has_sites(self._member.job):
            return outcome
        return replace(outcome, rounds=record.rounds, member_rounds=dict(sorted(record.members.items())))

    # -------------------------------------------------------------------------------------------- leaving and failing

    async def leave(self, parts: Parts, *, over: bool) -> None:
        await self._end_epoch(parts, over=over)

    async def _end_epoch(self, parts: Parts | None, *, over: bool) -> None:
        done = self._history.done
        self._is_training = False
        self._layout.leave(parts, over=over)
        self._stop_supply()
        self._member.monitor.meet()
        await self._member.notices.end(max(self._clock.last, self._clock.now), done, over=over)

    def dropped(self) -> None:
        self._departure.dropped()

    @contextmanager
    def watching(self) -> Generator[None]:
        with self._departure.watching(), self._member.monitor.watching(), self._layout.watching():
            try:
                yield
            finally:
                self._stop_supply()

    def may_repeat(self, error: PeerError) -> bool:
        return self._layout.may_repeat(error)

    async def recover(self, last: Parts | None, error: PeerError) -> None:
        self._is_training = False
        self._ending.record_failure()
        if error.peer != self._world.me:
            self._lapses.blame(error.peer)
        if not isinstance(error, PeerLost):
            self._member.monitor.links.distrust(error.peer)
        await self._layout.recover(last, error)
