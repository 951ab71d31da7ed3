"""The layout in which every member holds the whole model, so the survivors of a failure go on without rolling back.

Members report their `Lineage`, from which `ReplicaRules` decide and `Recovery` moves the state.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, replace
from functools import partial
from typing import Any

from shoal.core.plan import Plan
from shoal.core.world import Peer, Work, World
from shoal.data import Drawn, Leases
from shoal.elastic.best_model import BestModel, step_to_share
from shoal.elastic.decision import Decision, Role
from shoal.elastic.layout import ElasticLayout, Idle, MemberContext
from shoal.elastic.notices import LeaderNotice
from shoal.elastic.participant import Participant
from shoal.elastic.replicas.assignment import Assignment, recovery_of, settled
from shoal.elastic.replicas.doubts import mask_suspect_reports
from shoal.elastic.replicas.fault_watch import FaultWatch
from shoal.elastic.replicas.final_model import rival_holders
from shoal.elastic.replicas.forecast import ReplicaForecast
from shoal.elastic.replicas.lineage import KEY, Lineage, abridged, completed
from shoal.elastic.replicas.lost_steps import LostSteps
from shoal.elastic.replicas.member_state import NEW, MemberState, must_repeat, plan_recovery
from shoal.elastic.replicas.recovery import Recovery, Transition
from shoal.elastic.replicas.replica_transfer import state_digest
from shoal.elastic.replicas.rules import ReplicaRules, states_of, superseded
from shoal.elastic.replicas.tuning import Tuner, is_adaptive
from shoal.elastic.reports import MemberReport, Reports, final_holders
from shoal.elastic.timing import LONG_PASS_S
from shoal.elastic.views import among, without_bypassed
from shoal.errors import BadMessage, Late, NotAdmitted, PeerError, UserError
from shoal.job import Job
from shoal.mixing import Setting, traits_of, unfit
from shoal.mixing.pricing.job_prices import round_byte_s, trains_all_weights
from shoal.runtime.loop import attendance
from shoal.runtime.loop.checkpointing import OnSaved, ReplicaSaver, Saver
from shoal.runtime.loop.epoch import Epoch
from shoal.runtime.loop.lifecycle import FinalModelShared, Signal
from shoal.runtime.loop.membership import LOAD, agreed_stopping, preloaded
from shoal.runtime.loop.replanning import remaining
from shoal.runtime.loop.report_fields import EpochFields
from shoal.runtime.loop.reporting import Outcome, Report
from shoal.runtime.loop.stopping import Stopping
from shoal.runtime.step.batch_shares import by_speed
from shoal.runtime.step.handshake import refuse_mismatch
from shoal.runtime.step.setup import Executor, Parts
from shoal.utils import registry

LEFT_OUT = (
    "the run has ended without sending its model here; to get it, have a member that trained run `shoal join` with its"
    " folder and --serve, and join again"
)
NO_MODEL = "those that have the model do not answer"


class ReplicaLayout(ElasticLayout[MemberState, Assignment]):
    """The layout of a member that holds a replica of the whole model.

    Raises:
        UserError: the job uses a feature that cannot survive a failure.
    """

    held_type = MemberState
    order_type = Assignment
    tunes = True
    """Whether shares and methods follow the measured speeds and links; see `ReplicaRules`."""

    def __init__(self, member: MemberContext) -> None:
        super().__init__(member)
        _refuse_inelastic(member.job, member.plan)
        self._monitor = member.monitor
        self._adaptive = is_adaptive(member.job) and self.tunes
        self._lineage = Lineage(member.world, member.job, member.plan)
        self._recovery = Recovery(member, self._lineage, adaptive=self._adaptive, save=self._save_alone)
        self._lost_steps = LostSteps(member)
        self._faults = FaultWatch(member)
        self._rules = ReplicaRules(member.job, member.plan, member.run_options.shared_code, tunes=self.tunes)
        self.rules = self._rules
        self.meeting_world = self._recovery.world
        self._training_world = self._recovery.world
        """The `meeting_world` without the members that take no steps."""
        watch = member.history.watch
        self._is_joiner = not (member.world.founder or (watch.has_returned and not watch.returns.start))
        """Whether this worker joins a run that already exists, and that has not gone back to step 0."""
        self._restored = False
        self._finished_with: tuple[Peer, ...] = ()
        self._is_left_out = False
        self._overdue_step = -1
        self._best_model = BestModel(member.job, member.run_options)

    async def prepare(self, *, measures: bool) -> None:
        world = self._world
        plan = self._member.plan
        executor = self._executor(world, remaining(plan, world.members))
        self._first_parts = parts = executor.assemble(clients=plan.peers, preloaded=await preloaded(executor))
        reader = self._saver(world, parts, lambda *_: None) if self._run_options.resume else None
        if reader is not None and (restored := await world.run(partial(reader.load_alone, KEY), LOAD)):
            step, meta = restored
            self._history.resume(step, reader.meta_at(step))
            self._resume(parts, meta)
            world.event("resume", step=step)
        if measures and self.tunes:
            await self._measure(self._participant(parts), waiting=0)

    async def _measure(self, participant: Participant, *, waiting: int) -> None:
        began = self._world.now()
        await participant.measure(self._monitor.speed, waiting=waiting)
        if (seconds := self._world.now() - began) >= LONG_PASS_S:  # after a failure, all would wait for another
            self._monitor.probed(seconds)

    def _executor(self, world: World, plan: Plan) -> Executor:
        return self._run_options.executor(world, self._job, plan)

    def _participant(self, last: Parts | None) -> Participant:
        return Participant(last or self._first_parts, self._member.plan, self._executor)

    def _resume(self, parts: Parts, meta: Mapping[str, Any]) -> None:
        """Restore the result of `_shard_meta`."""
        history = self._history
        self._lineage.resume(self._participant(parts), history.done, meta, offset=history.watch.returns.offset)
        history.attendance.restore(meta)
        if self._run_options.local_workers is not None and self._participant(parts).holds_whole_model:
            serves_exhausted = (self._run_options.serve or self._run_options.is_kept) and bool(meta.get("exhausted"))
            if history.is_at_end or serves_exhausted:
                history.record(Signal.MODEL_FINALISED)
                self._restored = True

    def _shard_meta(self, parts: Parts, done: int) -> dict[str, Any]:
        """The metadata of this member's shard."""
        history = self._history
        record = {attendance.KEY: asdict(history.attendance), "exhausted": history.lifecycle.budget_exhausted}
        return self._lineage.shard_meta(self._participant(parts), done) | record

    # ------------------------------------------------------------------------------------------------------ reporting

    async def report(self, last: Parts | None, common: MemberReport[Any]) -> MemberReport[MemberState]:
        participant = self._participant(last)
        needs_speed = len(self._world.peers) > 1 or self._lost_steps.may_wait
        if self.tunes and needs_speed and not self._history.has_final_model:
            await self._measure(participant, waiting=len(self._world.peers) - 1)
        initial = await self._initial_digest(participant)
        self._lineage.update_durations()
        self._lost_steps.record_step(self._history.done, [self._world.me])
        state = self._lineage.report(participant, self._history.done)
        compute = participant.compute(self._monitor.speed)
        compute = replace(compute, machine=self._monitor.links.machine, byte_s=self._run_options.byte_s)
        if (cluster := self._run_options.cluster) is not None and self._world.me in cluster.peers:
            plan = self._member.plan
            byte_s = round_byte_s(cluster.device(self._world.me), plan, plan.routes[0].segments[0])
            compute = replace(compute, memory_byte_s=byte_s)
        progress = replace(
            common.progress,
            admitted=not self._is_joiner,
            is_founder=self._world.founder,
            restored=self._restored,
            settled={*self._world.peers} <= {*self._finished_with},
        )
        skipped = self._history.watch.returns.skipped
        state = replace(state, initial=initial, is_host=common.wishes.is_host, skipped=skipped)
        held = abridged(self._recovery.completed(state))
        return replace(common, held=held, compute=compute, progress=progress, faults=self._faults.report(participant))

    async def _initial_digest(self, participant: Participant) -> str:
        """The digest of the untrained buckets, for `MemberState.initial`; empty if the members need not compare
        them."""
        world = self._world
        can_differ = not (self._adaptive or participant.mixing.traits.replicas_equal)
        if len(world.peers) == 1 or self._history.done or not world.numeric or can_differ:
            return ""
        return await world.run(partial(state_digest, participant.blocks), Work("digest", lane="update", slow=True))

    def problem_with(self, last: Parts | None, report: MemberReport[MemberState]) -> str:
        state = report.held
        fits = len(state.met) == len(self._participant(last).blocks) and (state.line == NEW) == (state.drawn is None)
        return "" if fits else "not of this model"

    def rival_holders(self, reports: Reports[MemberState]) -> list[Peer]:
        return [peer for peer in final_holders(reports) if reports[peer].faults.has_strayed] or rival_holders(reports)

    def drawn_samples(self, reports: Reports[MemberState]) -> Leases:
        return plan_recovery(_held(reports), ()).leases

    def mask_suspect_reports(self, reports: Reports[MemberState]) -> Reports[MemberState]:
        return mask_suspect_reports(reports)

    def addendum(self, reports: Reports[MemberState]) -> MemberState | None:
        return self._lineage.addendum(_held(reports))

    def completed(self, reports: Reports[MemberState], addenda: Reports[MemberState]) -> Reports[MemberState]:
        states = completed(_held(reports), _held(addenda))
        return {peer: replace(report, held=states[peer]) for peer, report in reports.items()}

    # --------------------------------------------------------------------------------------------------------- moving

    def reviewed(self, reports: Reports[MemberState], decision: Decision[Assignment]) -> Decision[Assignment]:
        return self._lost_steps.reviewed(reports, decision)

    async def move(
        self, last: Parts | None, reports: Reports[MemberState], decision: Decision[Assignment], decider: Peer
    ) -> Epoch | Idle | None:
        world = self._world
        participant = self._participant(last)
        transition = self._transition(participant, reports, decision, decider)
        assignment = transition.assignment
        if not transition.plan.lines and world.numeric:
            is_admitted = any(report.progress.admitted for report in reports.values())
            if not is_admitted and any(report.progress.is_founder for report in reports.values()):
                return Idle(lacking=NO_MODEL)  # as a newcomer, a founder would only begin this epoch again
            if decision.step or not is_admitted:
                raise NotAdmitted
        await self._faults.decided(participant, reports)
        await self._compare_jobs(participant, states_of(reports), is_trained=bool(transition.plan.lines))
        self._lost_steps.begin(decision, transition.plan.discarded)
        if lacking := superseded(reports):
            self._prepare_handover(participant, is_superseded=world.me in lacking)
        tuner = settled(self._rules.tuner(reports), assignment)
        if world.me in decision.followers:
            self._stand_by(decision.step)
            if decision.roles[world.me] is Role.CATCHING_UP:
                self._recovery.catch_up(participant, transition)
            if self._member.supply is not None:
                followed = self._drawn(reports, transition, assignment.choice.shares)
                self._begin_supply(lambda: followed, reports, decision)
            return None
        self._training_world = among(self.meeting_world, decision.active) if decision.followers else self.meeting_world
        await self._take_state(among(world, decision.active) if decision.followers else world, participant, transition)
        plan = self._plan_for_active({peer: each.compute.speed for peer, each in reports.items() if each.compute.speed})
        if self.tunes:
            plan = tuner.planned(plan, assignment.choice)
            self._log_choice(tuner, decision, plan)
        participant = participant.replanned(self._training_world, plan)
        self._faults.begin(participant, assignment.seniority)
        drawn = self._drawn(reports, transition, {route.name: route.share for route in plan.routes})
        participant.draw(drawn, tuner.speeds_with(assignment.choice.shares) if self.tunes else {})
        first_step = await self._first_step(participant, transition)
        # This comes last, because a joiner may be interrupted until now.
        self._lineage.start(world.members, transition.step, transition.plan, local=transition.is_local)
        self._move_history_to(transition.step, finished=bool(final_holders(reports)))
        self._begin_supply(lambda: participant.drawn, reports, decision)
        epoch = self._epoch(participant.parts, plan, reports, decision, transition)
        is_first = not self._history.peers  # a return drops the `last` parts too
        fields: EpochFields = {} if is_first else {"kept": dict(transition.plan.kept), **self._repeated_samples()}
        return replace(epoch, first_step=first_step, fields=fields)

    def _drawn(self, reports: Reports[MemberState], transition: Transition, shares: Mapping[Peer, int]) -> Drawn:
        return self._rules.drawn(reports, transition.plan, transition.step, shares, transition.assignment.choice.stride)

    def _begin_supply(
        self, drawn: Callable[[], Drawn], reports: Reports[MemberState], decision: Decision[Assignment]
    ) -> None:
        if (supply := self._member.supply) is not None and not decision.is_complete:
            supply.begin(drawn, reports, decision, waiting=self._rules.without_data(reports))

    def _transition(
        self, participant: Participant, reports: Reports[MemberState], decision: Decision[Assignment], decider: Peer
    ) -> Transition:
        assignment = decision.order
        if assignment is None or not assignment.fits(decision.active, reports.keys()):
            raise BadMessage(decider, decision.step, "decision: it does not fit the members")
        states = states_of(reports)
        if not assignment.admission.has_bases(states, decision.active):
            raise BadMessage(decider, decision.step, "decision: it needs weights that a member lacks")
        continuing = {peer: states[peer] for peer in assignment.continuing}
        links = {peer: report.links for peer, report in reports.items()}
        plan = recovery_of(
            assignment, continuing, [block.nbytes for block in participant.blocks], links, _held(reports)
        )
        return Transition(step=decision.step, assignment=assignment, states=continuing, links=links, plan=plan)

    def _prepare_handover(self, participant: Participant, *, is_superseded: bool) -> None:
        """Make this member's state what `states_of` has assumed."""
        if is_superseded:
            self._lineage.forget()
            self._history.record(Signal.MODEL_SUPERSEDED)
            self._history.move_to(0)
        if not participant.mixing.traits.has_global_model:
            for block in participant.blocks:
                block.mixing_state.clear()  # or a joiner would get the model of the last outer step

    async def _compare_jobs(
        self, participant: Participant, states: Mapping[Peer, MemberState], *, is_trained: bool
    ) -> None:
        world = without_bypassed(self._world)
        trained = sorted(peer for peer, state in states.items() if state.line != NEW)
        example = max(trained, key=lambda peer: (states[peer].done, states[peer].is_host), default=world.members.leader)
        digests = {peer: state.digests for peer, state in states.items()}
        refuse_mismatch(digests[world.me], digests[example], example)
        aligns = not (participant.mixing.traits.federated and is_trained)  # used buffers may hold private data
        if aligns and await participant.align(world, digests, example):
            self._lineage.outdate_digests()

    async def _take_state(self, world: World, participant: Participant, transition: Transition) -> None:
        is_promoted = world.me in transition.assignment.promoted and self._lineage.is_new
        if is_promoted or (world.me in transition.plan.late and transition.step):
            self._is_joiner = True  # its initial model is overwritten, so it can no longer begin the run
        await self._recovery.take_state(world, participant, transition)

    def _plan_for_active(self, speeds: Mapping[Peer, float]) -> Plan:
        """The plan for the members that take steps."""
        return remaining(self._member.plan, self._training_world.members, partial(by_speed, speeds=speeds))

    async def _first_step(self, participant: Participant, transition: Transition) -> int:
        return await self._recovery.first_step(self._training_world, participant, transition)

    def forecast(self, reports: Reports[MemberState], decision: Decision[Assignment]) -> ReplicaForecast | None:
        assert decision.order is not None
        if not self.tunes:
            return None
        me = self._world.me
        tuner = settled(self._rules.tuner(reports), decision.order)
        return ReplicaForecast.of(tuner, decision.order, me, reports[me].compute)

    def _log_choice(self, tuner: Tuner, decision: Decision[Assignment], plan: Plan) -> None:
        assert decision.order is not None
        choice = decision.order.choice
        fields = {"mixing": plan.sync[0].mixing, "shares": dict(choice.shares), "speeds": dict(tuner.speeds)}
        if costs := {peer: asdict(cost) for peer, cost in tuner.costs.items()}:
            fields["pass_costs"] = costs
        standby = decision.followers
        self._world.event("synchronisation", step=decision.step, step_s=choice.step_s, standby=standby, **fields)

    def _move_history_to(self, step: int, *, finished: bool) -> None:
        history = self._history
        history.move_to(step)
        self._restored = self._restored and len(self._world.peers) == 1
        if finished:
            history.record(FinalModelShared(premature=not history.is_at_end))
        if finished or history.is_at_end:  # the last evaluation needs all members, also one that has done it before
            history.outdate_evaluation()

    def _epoch(
        self,
        parts: Parts,
        plan: Plan,
        reports: Reports[MemberState],
        decision: Decision[Assignment],
        transition: Transition,
    ) -> Epoch:
        finished = self._history.has_final_model
        progress = {peer: reports[peer].progress for peer in transition.states}
        # A member that returns from an earlier lineage is behind, and owes nothing.
        lines = {
            state.line for state in transition.states.values() if state.line != NEW and state.done == transition.step
        }
        sides = [[peer for peer, state in transition.states.items() if state.line == line] for line in lines]
        unreported = {
            peer for peer, state in transition.states.items() if state.done == transition.step > progress[peer].seen_to
        }
        baseline_from = max(each.baseline_batches for each in progress.values())
        choice = transition.assignment.choice
        return Epoch(
            world=self._training_world,
            plan=plan,
            parts=parts,
            baseline=not transition.plan.lines or baseline_from > 0,
            baseline_from=baseline_from,
            evaluates_from=transition.repaired_at,
            progress=choice.progress,
            unmeasured=choice.unmeasured(steps=self._job.run.steps, all_weights=trains_all_weights(self._job)),
            saves_last=finished or self._history.is_at_end,
            is_alone=len(self._world.peers) == 1,
            lacks_members=bool(decision.lacking) and not finished,
            is_settled=finished and all(report.progress.settled for report in reports.values()),
            hands_over=bool(decision.followers)
            and transition.assignment.hands_over
            and not self._world.members.bypassed,
            awaits_latecomers=self._run_options.serve,
            report_pending=must_repeat([peer in unreported for peer in side] for side in sides),
            checkpoint_pending=must_repeat([progress[peer].unsaved for peer in side] for side in sides),
        )

    def _repeated_samples(self) -> EpochFields:
        """The counts of repeated samples, for `Outcome.again` and `Outcome.twice`."""
        state = self._lineage.state
        return {"again": 0, "twice": 0} if self._job.data.private else {"again": state.again, "twice": state.twice}

    # ----------------------------------------------------------------------------------------------------- on standby

    def _stand_by(self, step: int) -> None:
        self._faults.begin(None)
        self._member.last_holder.record_roles()
        self._is_joiner = self._is_joiner or (self._lineage.is_new and not self._run_options.is_host)
        self._world.event("standby", step=step)
        self._member.show_wait("on standby", step)

    def bypassed(self) -> None:
        self._stand_by(self._history.done)

    async def follow(self, last: Parts | None, notice: LeaderNotice) -> None:
        monitor = self._monitor
        if notice.step is not None:
            self._lost_steps.record_step(notice.step)
        if notice.report is not None and (fields := notice.report.step_fields) is not None:
            self._lost_steps.record_step(fields["step"])
            if monitor.wants_probe:
                monitor.probed(await self._participant(last).measure_again(monitor.speed))
            monitor.judge_own_speed(fields["step"])  # a probe may have come too early in the epoch to act on
        if notice.over:
            self._is_left_out = True
            self._member.note(LEFT_OUT, notice.step)

    # ------------------------------------------------------------------------------------------------- while training

    @contextmanager
    def watching(self) -> Generator[None]:
        try:
            yield
        finally:
            self._recovery.stop()

    def poll(self) -> None:
        self._lost_steps.poll()

    def reported(self, report: Report) -> None:
        if (fields := report.step_fields) is not None:
            self._lost_steps.record_step(fields["step"])

    async def before_step(self) -> None:
        self._faults.before_step()
        await self._recovery.before_step(self._history.done)

    def saver(self, epoch: Epoch, on_saved: OnSaved) -> Saver | None:
        return self._saver(epoch.world, epoch.parts, on_saved)

    async def _save_alone(self, participant: Participant) -> None:
        """Write a checkpoint between two epochs, unless the model is still that of the last one."""
        history = self._history
        on_saved = partial(history.record_checkpoint, tell=self._member.tell)
        if history.done > history.first and (saver := self._saver(self._world, participant.parts, on_saved)):
            saver.go_solo()
            await saver.save(history.done, history.meta_at(history.done))
            await saver.flush()

    def _saver(self, world: World, parts: Parts, on_saved: OnSaved) -> Saver | None:
        folder = self._run_options.folder
        local = self._run_options.local_workers
        if folder is None or not world.numeric:
            return None
        kind = ReplicaSaver if self._participant(parts).holds_whole_model else Saver
        saver = kind(world, self._job, parts, folder.checkpoints, on_saved)
        saver.extra_meta = partial(self._shard_meta, parts)
        saver.settles = not parts.mixing.traits.alone
        if local is not None:
            saver.peers = tuple(peer for peer in saver.peers if peer in local)
        return saver

    def stopping(self, epoch: Epoch, before: Stopping | None) -> Stopping:
        return agreed_stopping(self._job, self._run_options, epoch, before, self._stops_all)

    def _stops_all(self) -> bool:
        """Whether this member stops the run. Only the last member does; any other leaves it."""
        return self._run_options.should_stop() and len(self._world.peers) == 1

    async def share_result(self) -> None:
        step = step_to_share(self._job, self._run_options, self._history)
        if step is not None and self._member.plan.experts is None:
            await self._best_model.share(self._training_world, step)

    def leave(self, parts: Parts | None, *, over: bool) -> None:
        if parts is not None and over and self._history.has_final_model:
            self._finished_with = self._training_world.peers
        self._recovery.stop()

    def may_repeat(self, error: PeerError) -> bool:
        """A step that waited too long for its sums is tried once more, with a method for the links as they are now."""
        is_first_time = self._overdue_step != self._history.done
        self._overdue_step = self._history.done
        return isinstance(error, Late) and is_adaptive(self._job) and len(self._world.peers) > 1 and is_first_time

    async def recover(self, last: Parts | None, error: PeerError) -> None:
        if not self._history.has_final_model:
            self._history.move_to(await self._lineage.recover(self._participant(last), self._history.done))

    def outcome(self, outcome: Outcome) -> Outcome:
        return replace(outcome, left_out=self._is_left_out and outcome.stopped, **self._repeated_samples())


def _held(reports: Reports[MemberState]) -> dict[Peer, MemberState]:
    return {peer: report.held for peer, report in reports.items()}


def _refuse_inelastic(job: Job, plan: Plan) -> None:
    """Refuse settings that cannot survive a failure."""
    for sync in plan.sync:
        name, _ = registry.split(sync.mixing)
        for reason in unfit(name, traits_of(name, registry.options("mixing", sync.mixing)), Setting(open=True)):
            raise UserError(reason.why, key=reason.key, value=name, hint=reason.mend)
    if job.batch.drop_after == "auto":
        why = "an elastic run cannot choose the threshold automatically"
        hint = "set a duration in seconds"
        raise UserError(why, key="batch.drop_after", value="auto", hint=hint)
