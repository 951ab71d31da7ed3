"""The replica group of an elastic run: joining it, and recovering from a failure.

After a membership change all members report their `Lineage`, and the reports determine the transfers
(`replicas.member_state`). If the next step needs every member, all wait for the transfers. With local
steps the others train on until their next exchange, so a joiner starts at the step that they have reached. Members
on standby (`replicas.assignment`) are hidden from those that train.

**Failure during a step.** No bucket is updated before the `Gate` has checked the gradients of all buckets. After that
check the step needs no more communication: the remaining buckets are updated, and the step counts. Before it nothing
has changed: the gradients are discarded, and the step's samples are drawn again.
"""

from __future__ import annotations

from collections.abc import Collection, Generator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import asdict, replace
from functools import partial
from typing import Any, TypeVar, cast

from shoal.cluster.pass_cost import PassCost
from shoal.core.decisions import all_gather
from shoal.core.plan import Plan
from shoal.core.world import Peer, Tag, Task, Work, World
from shoal.data import Drawn
from shoal.errors import BadMessage, NotAdmitted, UserError
from shoal.job import Job
from shoal.mixing import Setting, mixing_of, traits_of, unfit
from shoal.mixing._deltas import StreamedDeltas
from shoal.runtime.elastic.link_monitor import LinkMonitor
from shoal.runtime.elastic.links import LinkMeter, Survey, survey
from shoal.runtime.elastic.pace import SpeedMonitor
from shoal.runtime.elastic.replicas.agreed_weights import begin_agreed_weights, return_to_common_round
from shoal.runtime.elastic.replicas.assignment import Assignment, assign
from shoal.runtime.elastic.replicas.catch_up import CatchUp
from shoal.runtime.elastic.replicas.choice_text import describe, describe_bypass
from shoal.runtime.elastic.replicas.late_joiners import first_step
from shoal.runtime.elastic.replicas.lineage import Lineage, abridged, ancestry_senders, completed
from shoal.runtime.elastic.replicas.member_state import NEW, Addendum, MemberState, RecoveryPlan, owed, sides_of
from shoal.runtime.elastic.replicas.pending_transfers import PendingTransfers
from shoal.runtime.elastic.replicas.replica_transfer import ReplicaTransfer, state_digest
from shoal.runtime.elastic.replicas.tuning import Choice, Tuner, is_adaptive
from shoal.runtime.elastic.spares import among, without_bypassed
from shoal.runtime.hooks.lora_phases import phases_of
from shoal.runtime.hooks.omnilearn import by_speed
from shoal.runtime.loop.epoch import RunOptions
from shoal.runtime.loop.replanning import remaining
from shoal.runtime.loop.reporting import Report
from shoal.runtime.step.handshake import align_members, refuse_mismatch
from shoal.runtime.step.setup import Parts, hello
from shoal.runtime.step.state_transfer import ProgressText
from shoal.utils import registry

T = TypeVar("T")

MEMBER_STATE = "standing"
GENERATING_DEAD_BAND = 0.35
"""The time for a prompt depends on its answers, and on how many are decoded together, so such speeds are rough."""


class Group:
    """One member's view of the replica group.

    Args:
        plan: the run's initial plan.
        pace, monitor: hooks of all this member's trainers.

    Raises:
        UserError: the job uses a feature that cannot survive a failure.
    """

    _tunes = True
    """Whether members measure their speeds, and choose shares and synchronisation from them."""

    def __init__(
        self, world: World, job: Job, plan: Plan, run_options: RunOptions, pace: SpeedMonitor, monitor: LinkMonitor
    ) -> None:
        _refuse_inelastic(job, plan)
        self._world = world
        self._job = job
        self._first_plan = plan
        self._pace = pace
        self._monitor = monitor
        self._catch_up = CatchUp(world)
        self._executor = run_options.executor
        self._tell = run_options.tell
        self._byte_s = run_options.byte_s
        self._local_workers = _workers_of_machine(world.me, run_options)
        self._folder = None if run_options.folder is None else run_options.folder.root
        self._pending = PendingTransfers(world)
        self.world = self._pending.world
        """The world of all members. Its deadlines allow for members that are still receiving their state."""
        self.training_world = self.world
        """The same without the members on standby."""
        self.standby: tuple[Peer, ...] = ()
        self.progress = 1.0
        """As in `Choice`."""
        self.hands_over = False
        """As in `Assignment`."""
        self._needs_all_at = 0
        """The first step that waits for pending transfers."""
        self._training_on = False
        """Whether this member trains while transfers are pending, so that the user need not hear of them."""
        self.plan = plan
        """The plan for the current members."""
        self.lineage = Lineage(world, job, plan)
        self._is_joiner = not world.founder
        """Whether this worker joins a run that already exists."""
        self._distrusted: set[Peer] = set()
        self._adaptive = is_adaptive(job) and self._tunes
        self._links = LinkMeter(world)
        self._survey: Survey = {}
        self._last_choice: object = None
        self.fresh = False
        """Whether the run begins with this epoch for all members."""
        self.baseline_from = 0
        """As in `Epoch`."""
        self.note = ""
        """A message for the user about a new choice of synchronisation or shares."""
        self.since = self.current_step = 0
        """The first step of the present members, and the one in progress."""
        self.inherited: Mapping[Peer, int] = {}
        """Member that left at the last change → the step up to which its work survives in other members."""
        self.report_pending = self.checkpoint_pending = False
        """Whether the periodic work before that step, or a background checkpoint, was interrupted."""

    @property
    def again(self) -> int:
        """The number of samples that were drawn again because their work was lost in a failure."""
        return 0 if self._job.data.private else self.lineage.state.again

    @property
    def twice(self) -> int:
        """The number of samples that both sides of a network partition trained on."""
        return 0 if self._job.data.private else self.lineage.state.twice

    async def measure(self, parts: Parts) -> None:
        """Measure this member's speed and its machine's links, before it starts training."""
        world = self._world
        if self._tunes:
            await self._pace.measure_alone(parts.trainer)
        if self._adaptive and world.me == min(self._local_workers):
            others = [peer for peer in world.present if peer not in self._local_workers]
            self._survey = await survey(world, self._monitor.pings, others)

    async def probe(self, parts: Parts, t: int) -> None:
        """On standby, when the others have done `t` steps: measure this member's speed, if that is due."""
        await self._pace.probe_on_standby(parts.trainer, t)

    def distrust(self, peer: Peer) -> None:
        """Take state from `peer` only if no other member has it. If it was late, its link may be the cause."""
        self._distrusted.add(peer)
        self._monitor.is_outdated = self._adaptive

    @contextmanager
    def watching(self) -> Generator[None]:
        """Entered for each attempt."""
        with self._monitor.watching() if self._adaptive else nullcontext():
            try:
                yield
            finally:
                self._catch_up.stop()

    def leave(self) -> None:
        """The epoch has ended."""
        self._monitor.end()
        self._catch_up.stop()

    async def enter(
        self, parts: Parts, done: int, *, earliest: int = 0, finished: bool = False, **fields: Any
    ) -> tuple[Parts, int]:
        """Enter a new membership epoch.

        Args:
            parts: those of the previous epoch.
            done: the steps that this worker has completed.
            earliest: the clock at which the members have agreed to begin, unless one of them is further.
            finished: a member has the final model, perhaps of a run that stopped early. All are then given it.
            fields: further fields of `MemberState`.

        Returns:
            The new parts, and this worker's first step. It skips the steps from `since` up to that one. A member on
            `standby` keeps its parts.

        Raises:
            UserError: the others train a different job.
            NotAdmitted: no present member has the model.
        """
        world = self._world
        members = world.members
        self._training_on = False
        reports = await self._gather_states(parts, done, await self._measurements(parts, done) | fields)
        sizes = [block.nbytes for block in parts.blocks]
        host = self._first_plan.peers[0]
        steps = 0 if finished else self._job.run.steps
        assignment = assign(reports, self._tuner(parts, reports), sizes, steps=steps, host=host)
        choice = assignment.choice
        recovery = assignment.recovery
        self._resume_from(assignment.reports, earliest if assignment.reports.keys() == reports.keys() else 0)
        if not recovery.lines and world.numeric and (self.since or not any(each.founder for each in reports.values())):
            raise NotAdmitted
        await self._compare_jobs(parts, reports, recovery)
        self._assign_roles(assignment)
        if world.me in self.standby:
            self._is_joiner = self._is_joiner or self.lineage.is_new
            self._monitor.is_outdated = False
            self._pace.begin(assignment.tuner, choice)
            if world.me in assignment.catching_up:
                self._catch_up.receive(parts, assignment.sender, ProgressText(world, "the model", self._show_waiting))
            return parts, done
        receivers = await self._take_state(parts, assignment)
        self.plan = self._remaining({peer: report.speed for peer, report in reports.items() if report.speed})
        if self._tunes:
            self._apply_choice(parts, assignment)
        new = self._executor(self.training_world, self._job, self.plan).assemble(before=parts)
        shares = {route.name: route.share for route in self.plan.routes}
        new.trainer.drawn = Drawn(leases=recovery.leases, since=self.since, shares=((self.since, shares),))
        new.trainer.speeds = assignment.tuner.speeds_with(choice.shares) if self._tunes else {}
        if world.me in assignment.promoted:
            cast(StreamedDeltas, new.mixing).hold_back()
        self.current_step = self.since
        first = await self._begin(new, recovery, receivers)
        # This comes last, because a joiner may be interrupted until now.
        self.lineage.start(members, self.since, recovery, local=bool(choice.period))
        self.inherited = recovery.kept
        return new, first

    def enter_bypassed(self, done: int) -> None:
        """Instead of `enter`, in an epoch that bypasses this member. It is on standby."""
        self.since = done
        self.note = describe_bypass([self._world.me])
        self._last_choice = None
        self._is_joiner = self._is_joiner or self.lineage.is_new
        self._monitor.begin_bypassed()

    async def _measurements(self, parts: Parts, done: int) -> dict[str, Any]:
        """Measure this member's passes, unless it has. Returns the fields of its report that take a computation."""
        world = self._world
        if len(world.peers) == 1:
            return {}
        if self._tunes:
            await self._pace.measure_briefly(parts.trainer)
        if done or not world.numeric or not (self._adaptive or parts.mixing.traits.replicas_equal):
            return {}
        work = Work("digest", lane="update", slow=True)
        return {"initial": await world.run(partial(state_digest, parts.blocks), work)}

    def _resume_from(self, reports: Mapping[Peer, MemberState], earliest: int) -> None:
        """Find the first step, and the work before it that these members still owe."""
        earliest -= max(report.ahead for report in reports.values())
        self.since = since = max(earliest, *(report.done for report in reports.values()))
        # A member that returns from an earlier lineage is behind, and is not counted.
        lines = {report.line for report in reports.values() if report.line != NEW and report.done == since}
        partitions = [[report for report in reports.values() if report.line == line] for line in lines]
        self.report_pending = owed(
            [report.done == since > report.seen_to for report in partition] for partition in partitions
        )
        self.checkpoint_pending = owed([report.unsaved for report in partition] for partition in partitions)
        self.baseline_from = max(report.baseline_batches for report in reports.values())

    async def _compare_jobs(self, parts: Parts, reports: Mapping[Peer, MemberState], recovery: RecoveryPlan) -> None:
        world = without_bypassed(self._world)
        example = min((peer for peer, report in reports.items() if report.line != NEW), default=world.members.leader)
        refuse_mismatch(reports[world.me].hello, reports[example].hello, example)
        briefs = {peer: report.hello for peer, report in reports.items()}
        aligns = not (parts.mixing.traits.federated and recovery.lines)  # used buffers may hold private data
        if aligns and await align_members(world, briefs, example, partial(hello, self._first_plan, parts, [])):
            self.lineage.outdate_digests()

    async def _take_state(self, parts: Parts, assignment: Assignment) -> dict[Peer, Task[None]]:
        """Make this member's buckets fit those of the others. Returns as `ReplicaTransfer.run`."""
        world = self._world
        choice = assignment.choice
        if world.me in assignment.promoted and self.lineage.is_new:
            self._is_joiner = True  # as in `_transfer`
        await return_to_common_round(world, parts, assignment)
        receivers = await self._transfer(parts, assignment.recovery, assignment.reports, choice)
        for block in parts.blocks:
            if assignment.version is None if self._adaptive else mixing_of(parts.mixing, block).traits.forgets:
                block.mixing_state.clear()
        if choice.period and (assignment.version is None or assignment.promoted):
            await begin_agreed_weights(world, parts, assignment, self._catch_up)
        self._catch_up.discard()
        if assignment.catching_up:
            await self._catch_up.take(parts)
            self._catch_up.send(parts, assignment.catching_up if world.me == assignment.sender else ())
        self.fresh = not assignment.recovery.lines
        return receivers

    async def _transfer(
        self, parts: Parts, recovery: RecoveryPlan, reports: Mapping[Peer, MemberState], choice: Choice
    ) -> dict[Peer, Task[None]]:
        """Take part in the moves of `recovery`; as `ReplicaTransfer.run`."""
        if self._world.me in recovery.late and self.since:
            self._is_joiner = True  # its initial model is overwritten, so it can no longer begin the run
        keep_training = parts.mixing.traits.alone or parts.mixing.awaited(self.since) > self.since
        compact = _sends_compactly(recovery, reports, choice)
        if compact:
            self.lineage.record_rounding(self.since)
        receivers = await ReplicaTransfer(self._among(self._world), parts, reports, self._folder, compact=compact).run(
            recovery.transfers,
            keep_training=keep_training and not self._adaptive,
            on_progress=ProgressText(self._world, "the model", self._show_waiting),
        )
        self._pending.add(receivers)
        return receivers

    async def await_transfers(self, t: int) -> None:
        """Before step `t`, wait for members that are still receiving their state, if that step needs them."""
        if self._pending and t >= self._needs_all_at:
            self.current_step = t
            self._training_on = False
            await self._pending.wait()
        self._training_on = True

    def _show_waiting(self, text: str) -> None:
        if not self._training_on:
            fields = {"step": self.current_step, "steps": self._job.run.steps, "text": text}
            self._tell(Report(kind="waiting", fields=fields))

    async def _gather_states(self, parts: Parts, done: int, fields: Mapping[str, Any]) -> dict[Peer, MemberState]:
        """Gather all members' states. A second round follows if links had to be measured, or histories differ."""
        self.lineage.update_durations()
        unmeasured = tuple(self._links.unmeasured()) if self._adaptive else ()
        requests = {"unmeasured": unmeasured, "survey": self._survey, "remeasures": self._monitor.is_outdated}
        if self._world.members.bypassed:
            requests = {}
        own = replace(self._own_state(parts, done), **requests, **fields)
        reports = self._checked(parts, await self._exchange(abridged(own), 0))
        self._survey = {}
        wanted = {peer: report.unmeasured for peer, report in reports.items() if report.unmeasured}
        again = any(report.remeasures for report in reports.values())
        merges = len(sides_of(reports)) > 1
        senders = ancestry_senders(reports)
        measures = wanted or again or merges
        if not measures and not senders:
            return reports
        surveys = {peer: report.survey for peer, report in reports.items()}
        wanted = self._links.adopt(wanted, surveys, {peer: report.machine for peer, report in reports.items()})
        await self._links.measure(dict.fromkeys(reports, tuple(reports)) if again else wanted, again=again)
        addendum = Addendum(near=self._near(), starts=self.lineage.state.starts if merges else {})
        if self._world.me in senders:
            addendum = replace(addendum, lines=own.lines, durations=own.durations)
        addenda = await self._exchange(addendum, 1)
        if measures:
            self._monitor.measured(self._world.now() - self.lineage.clocked_at)
        return self._checked(parts, completed(reports, addenda))

    async def _exchange(self, own: T, turn: int) -> dict[Peer, T]:
        members = self._world.members
        return await all_gather(
            without_bypassed(self.world), Tag(MEMBER_STATE, members.since, (members.epoch, turn)), own
        )

    def _checked(self, parts: Parts, reports: dict[Peer, MemberState]) -> dict[Peer, MemberState]:
        members = self._world.members
        for peer, report in reports.items():
            bandwidths = [report.near.get(other, (0.0, 0.0))[1] for other in members.peers if other != peer]
            bandwidths += [min(upload, download) for _, upload, download in report.survey.values()]
            if any(bandwidth <= 0 for bandwidth in bandwidths):
                raise BadMessage(peer, members.since, f"{MEMBER_STATE}: a link without bandwidth")
            if report.pass_cost is not None and not (report.pass_cost.is_plausible and report.speed > 0):
                raise BadMessage(peer, members.since, f"{MEMBER_STATE}: an impossible time of a pass")
            if len(report.met) != len(parts.blocks) or (report.line != NEW) != (report.drawn is not None):
                raise BadMessage(peer, members.since, f"{MEMBER_STATE}: not of this model")
        return reports

    def _tuner(self, parts: Parts, reports: Mapping[Peer, MemberState]) -> Tuner:
        """A tuner with the reported speeds and links."""
        tuner = Tuner(
            plan=self._first_plan,
            micro=max(1, min(report.micro for report in reports.values())),
            speeds={peer: report.speed for peer, report in reports.items()},
            costs={peer: report.pass_cost for peer, report in reports.items() if report.pass_cost is not None},
            links={peer: report.near for peer, report in reports.items()},
            fixed=self._job.mixing.extra if self._adaptive else None,
            everyone=self._job.data.private,
            machines={peer: report.machine for peer, report in reports.items()},
            byte_s={peer: report.byte_s for peer, report in reports.items()},
        )
        return replace(tuner, dead_band=GENERATING_DEAD_BAND) if parts.trainer.pipeline.generates else tuner

    def _assign_roles(self, assignment: Assignment) -> None:
        """Hide the members on standby from the others, and word a note if the roles have changed."""
        tuner = assignment.tuner
        choice = assignment.choice
        self.standby = tuple(peer for peer in self._world.peers if peer not in choice.shares)
        self.training_world = self._among(self.world)
        self.progress = choice.progress
        bypassed = self._world.members.bypassed
        self.hands_over = assignment.hands_over and not bypassed
        if not self._tunes:
            return
        chosen = choice.shares, choice.options, self.standby, assignment.catching_up, bypassed
        notes = [describe(tuner, choice)]
        if bypassed:
            notes.append(describe_bypass(bypassed))
        if assignment.catching_up:
            notes.append(f"training goes on while the model is sent to {', '.join(assignment.catching_up)}")
        self.note = "" if chosen == self._last_choice else "; ".join(filter(None, notes))
        self._last_choice = chosen

    def _among(self, world: World) -> World:
        return among(world, tuple(peer for peer in world.peers if peer not in self.standby)) if self.standby else world

    def _apply_choice(self, parts: Parts, assignment: Assignment) -> None:
        tuner = assignment.tuner
        choice = assignment.choice
        self.plan = tuner.planned(self.plan, choice)
        pipeline = parts.trainer.pipeline
        provisional = pipeline.generates and not self._pace.speed
        self._pace.begin(tuner, choice, learns=pipeline.costs is not None or provisional, provisional=provisional)
        if self._adaptive:
            self._monitor.begin(tuner, choice, is_catching_up=bool(assignment.catching_up))
        fields = {"mixing": self.plan.sync[0].mixing, "shares": dict(choice.shares), "speeds": dict(tuner.speeds)}
        if costs := {peer: asdict(cost) for peer, cost in tuner.costs.items() if isinstance(cost, PassCost)}:
            fields["pass_costs"] = costs
        self._world.event("synchronisation", step=self.since, step_s=choice.step_s, standby=self.standby, **fields)

    def _remaining(self, speeds: Mapping[Peer, float]) -> Plan:
        """The plan for the current members, except those on standby."""
        return remaining(self._first_plan, self.training_world.members, partial(by_speed, speeds=speeds))

    def shard_meta(self, parts: Parts, done: int) -> dict[str, Any]:
        """This member's state as checkpoint metadata."""
        return self.lineage.shard_meta(self._own_state(parts, done))

    def resume(self, parts: Parts, done: int, meta: Mapping[str, Any]) -> None:
        """Restore the result of `shard_meta`."""
        self.lineage.resume(parts, done, meta)

    def _own_state(self, parts: Parts, done: int) -> MemberState:
        near = self._near()
        return replace(
            self.lineage.report(parts, done),
            founder=not self._is_joiner,
            speed=self._pace.speed or parts.trainer.speed,
            pass_cost=self._pace.pass_cost,
            micro=parts.trainer.pipeline.micro,
            byte_s=self._byte_s,
            machine=min(self._local_workers),
            near=near,
            distrusted=tuple(sorted(self._distrusted & near.keys())),
            snapshot=self._catch_up.snapshot,
        )

    def _near(self) -> dict[Peer, tuple[float, float]]:
        return {peer: (link.latency_s, link.bandwidth_bytes_per_s) for peer, link in self._links.links().items()}

    async def _begin(self, parts: Parts, recovery: RecoveryPlan, receivers: Mapping[Peer, Task[None]]) -> int:
        """This worker's first step. The others may have advanced while a joiner waited for the model."""
        world = self.training_world
        since = self.since
        self.lineage.first_steps = {}
        ahead = parts.mixing.awaited(since)
        if (turns := phases_of(self._job, self.plan, parts, adaptive=is_adaptive(self._job))) is not None:
            ahead = min(ahead, turns.next(since))
        # Where no step waits for another member, the rounds for a joiner would pile up without this limit.
        self._needs_all_at = since + _period(parts) if parts.mixing.traits.alone else ahead
        if ahead == since or not recovery.late or not world.numeric:
            return since
        return await first_step(
            world,
            recovery,
            receivers,
            since=since,
            latest=ahead,
            current_step=lambda: self.current_step,
            first_steps=self.lineage.first_steps,
        )


def _workers_of_machine(me: Peer, run_options: RunOptions) -> Collection[Peer]:
    if run_options.local_workers is not None:
        return run_options.local_workers
    cluster = run_options.cluster
    if cluster is None or me not in cluster.peers:
        return (me,)
    host = cluster.host_of(me).name
    return [device.name for device in cluster.devices if device.host == host]


def _sends_compactly(recovery: RecoveryPlan, reports: Mapping[Peer, MemberState], choice: Choice) -> bool:
    """Whether the members round their optimizers' moments to send fewer bytes to a joiner. They do if their gradients
    are lossy anyway, and if a failure may have left only some of them rounded."""
    if any(report.rounded_at == report.done for report in reports.values()):
        return True
    lossy = choice.options is not None and choice.options.get("codec", "none") != "none"
    return lossy and any(move.whole for move in recovery.transfers)


def _period(parts: Parts) -> int:
    """The steps of one round of local steps; 1 if the algorithm has no rounds."""
    return getattr(getattr(parts.mixing, "options", None), "period", 1)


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
