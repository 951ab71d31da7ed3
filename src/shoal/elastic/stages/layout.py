"""The layout in which members pool their memory: each membership epoch has a plan of its own.

The members report their devices and their shards of the training state. `StageRules` find the latest whole state and a
plan, for which the members download and load their stages, and fetch their parameters' state from its holders.

Samples and random numbers are functions of the step, so steps that were rolled back are repeated. Members outside the
plan are reserves: they keep copies of checkpoints and prefetch weights.
"""

from __future__ import annotations

import gc
import hashlib
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from shoal.core.decisions import LONG_WAIT_S, all_gather, checked
from shoal.core.plan import Plan
from shoal.core.state.best import latest
from shoal.core.world import Peer, Tag, World
from shoal.elastic.best_model import BestModel, step_to_share
from shoal.elastic.decision import Decision
from shoal.elastic.layout import ElasticLayout, Idle, MemberContext
from shoal.elastic.notices import SHOWN, LeaderNotice
from shoal.elastic.reports import Compute, MemberReport, Reports, servers
from shoal.elastic.shards.leasing import in_fixed_order
from shoal.elastic.stages import replication, resharding
from shoal.elastic.stages.checkpoint_timer import CheckpointTimer
from shoal.elastic.stages.forecast import StageForecast
from shoal.elastic.stages.local_state import LocalState
from shoal.elastic.stages.machines import PoolMachine, assumed, cluster_of
from shoal.elastic.stages.messages import Loaded, StageAssignment, StageState, interrupted
from shoal.elastic.stages.placement import Placement, layers_of
from shoal.elastic.stages.pool_compaction import ROUNDED_SHARE, exact_copy_s, is_slow_to_copy
from shoal.elastic.stages.pool_plans import free_link_share, waits_for_links
from shoal.elastic.stages.replication import Replicator
from shoal.elastic.stages.resharding import Shard, ShardedState, Version
from shoal.elastic.stages.rules import (
    StageRules,
    machines_of,
    newest_state,
    placement_of,
    rival_holders,
    without_checkpoint,
)
from shoal.elastic.stages.stage_speeds import StageTimes
from shoal.elastic.stages.stage_weights import StageWeights
from shoal.elastic.views import among, without_bypassed
from shoal.errors import FINISHED, BadMessage, NotAdmitted, PeerError, PeerLost, UserError
from shoal.mixing.pricing.cut_costs import cut_steps, unmeasured_codecs
from shoal.planners._problem import has_flag
from shoal.planners.sync import traits_of
from shoal.runtime.loop.checkpointing import OnSaved, Saver
from shoal.runtime.loop.epoch import Epoch
from shoal.runtime.loop.log_exchange import receive_logs
from shoal.runtime.loop.membership import LOAD
from shoal.runtime.loop.report_fields import PlanFields
from shoal.runtime.loop.reporting import Report
from shoal.runtime.loop.resume_checks import manifest_meta
from shoal.runtime.loop.stopping import Stopping
from shoal.runtime.step.handshake import agree, brief, refuse_mismatch
from shoal.runtime.step.setup import Executor, ModelPart, Parts, hello
from shoal.runtime.step.stage_replicas import FlowPaths
from shoal.runtime.step.state_transfer import ProgressText

LOADED = "loaded"
PLANNER_BYTES = 250e6
"""An upper estimate of the memory that planning a published model takes: its skeleton, adapters and traces."""
LARGE_MODEL = 4_000_000
"""The number of trained parameters from which a former stage is garbage-collected before the next is loaded."""
SHARED_KEYS = {"seed", "log_every", "eval_every", "keep_best", "patience", "checkpoint_every", "sample"}
"""The keys of ``[run]`` on which all members must agree."""


class StageLayout(ElasticLayout[StageState, StageAssignment]):
    """The layout of a member that holds some stages of the model, or is a reserve."""

    held_type = StageState
    order_type = StageAssignment
    is_sharded = True
    meeting_deadline_s = LONG_WAIT_S
    forwarded = SHOWN

    def __init__(self, member: MemberContext) -> None:
        super().__init__(member)
        world = member.world
        job = member.job
        plan = member.plan
        run_options = member.run_options
        if not world.numeric:
            raise UserError("a pool cannot be simulated in timing mode", hint="leave out --timing")
        self._own = run_options.cluster or assumed({*plan.peers, world.me})
        self._times: StageTimes | None = None
        traits = [traits_of(part) for part in job.by_mixing]
        self._synchronous = all(t.replicas_equal and t.gradients and t.reforms and not t.lags for t in traits)
        """Whether the state between steps is only parameters and optimizer state, equal at all replicas."""
        given = plan.pipelined and {*plan.peers} <= {*self._own.peers} and not waits_for_links(job, plan)
        self._placement = Placement(plan, self._own) if given else None
        self._number = 0 if run_options.folder is None else run_options.folder.last_number(run_options.folder.epochs)
        self._weights = StageWeights(member)
        self._local = LocalState(
            world, member.history, run_options.folder, member.show_wait, synchronous=self._synchronous
        )
        self._version: Version | None = None  # of the epoch in which this worker trains
        self._replicator: Replicator | None = None
        self._confirmed = 0  # as in `StageState`
        self._move_s = 0.0
        self._admitted = world.founder or member.history.watch.has_returned
        self._timer = CheckpointTimer(member)
        self._best_model = BestModel(job, run_options)

    async def prepare(self, *, measures: bool) -> None:
        run_options = self._run_options
        await self._weights.prepare()
        await self._local.open(resume=run_options.resume)
        self.rules = StageRules(
            self._job,
            run_options.shared_code,
            initial=self._placement,
            parameters=[*self._weights.sizes],
            estimated=run_options.local_workers is not None,
            before_planning=self._free_memory_for_planner,
        )

    # ---------------------------------------------------------------------------------------------- while training

    def saver(self, epoch: Epoch, on_saved: OnSaved) -> Saver | None:
        if self._replicator is None:
            return None
        return replication.ReplicatingSaver(
            epoch.world, epoch.parts, self._replicator, partial(self._timer.saved, on_saved), self._timer.saving
        )

    def stopping(self, epoch: Epoch, before: Stopping | None) -> Stopping:
        run_options = self._run_options
        stopping = Stopping(epoch.world, lambda: False, run_options.last_step, saves=run_options.saves or ())
        if self._replicator is not None:
            self._timer.begin(stopping, self._expected_copy_s())
        return stopping

    def _expected_copy_s(self) -> float:
        """The estimated time to copy a rounded checkpoint, until one has been timed; 0.0 for exact ones."""
        if self._placement is None or self._version is None or self._version.rounded_from is None:
            return 0.0
        return ROUNDED_SHARE * exact_copy_s(self._placement.plan, self._placement.cluster)

    def reported(self, report: Report) -> None:
        if self._times is not None and (fields := report.step_fields) is not None:
            self._times.add(fields["step"], fields.get("computing_s", {}))
            self._member.monitor.judge_speeds(fields["step"], self._times.speeds)

    def poll(self) -> None:
        self._weights.poll()

    def leader(self) -> Peer | None:
        if self._placement is None or not {*self._placement.plan.peers} <= {*self._world.peers}:
            return None
        return self._placement.plan.peers[0]

    async def share_result(self) -> None:
        if (step := step_to_share(self._job, self._run_options, self._history)) is not None:
            self._member.notices.tell(best=step)
            await self._best_model.share(without_bypassed(self._world), step)

    def leave(self, parts: Parts | None, *, over: bool) -> None:
        if parts is not None:
            self._local.parts = parts
            self._keep_live()

    async def recover(self, last: Parts | None, error: PeerError) -> None:
        history = self._history
        parts = self._local.parts
        if self._version is not None and parts is not None and self._synchronous:
            history.move_to(await parts.trainer.recover(history.done))
        self._keep_live()
        if FINISHED in error.why and not self._local.held() and not self._world.founder:
            raise UserError(
                "the other members have stopped or finished, and this machine has no checkpoint of the run",
                hint="join again when one of them is running",
            ) from error

    def _keep_live(self) -> None:
        """Keep the state in memory available for the next epoch. Training must have stopped between two steps."""
        version = self._version
        self._version = None
        if version is not None:
            self._local.keep_live(version, self._history.done)

    # ---------------------------------------------------------------------------------------------- between epochs

    async def report(self, last: Parts | None, common: MemberReport[Any]) -> MemberReport[StageState]:
        machine = PoolMachine.of(self._own, self._world.me, {})
        shards = StageState(
            states=self._local.held(),
            confirmed=max(self._confirmed, self._local.confirmed),
            number=self._number,
            missing=self._weights.missing(),
            move_s=self._move_s,
            ways=None if self._local.parts is None else self._local.parts.trainer.unfinished(self._history.done),
            speeds={} if self._times is None else self._times.speeds,
        )
        progress = replace(
            common.progress,
            admitted=self._admitted or bool(shards.states),
            best=latest([self._history.best, self._local.best]),
        )
        compute = Compute(machine=self._member.monitor.links.machine, device=machine.device, host=machine.host)
        return replace(common, held=shards, compute=compute, progress=progress)

    def problem_with(self, last: Parts | None, report: MemberReport[StageState]) -> str:
        return "no device" if report.compute.device is None or report.compute.host is None else ""

    def rival_holders(self, reports: Reports[StageState]) -> list[Peer]:
        return rival_holders(reports, self._job)

    async def move(
        self, last: Parts | None, reports: Reports[StageState], decision: Decision[StageAssignment], decider: Peer
    ) -> Epoch | Idle | None:
        if not any(report.progress.admitted for report in reports.values()):
            raise NotAdmitted  # they would begin another run from step 0
        state = newest_state(reports)
        self._confirmed = max(report.held.confirmed for report in reports.values())
        if state is not None and state.saved and decision.is_complete:
            await self._hand_over(reports, state)
        if decision.order is None or (decision.lacking and not decision.is_complete):
            self._begin_supply(reports, decision)
            return await self._idle(reports, state, decision, decision.lacking)
        tag = Tag("decision", decision.step)
        placement = checked(decider, tag, partial(placement_of, decision.order))
        if placement.plan.peers != decision.active:
            raise BadMessage(decider, decision.step, "plan: it is for other members")
        entry = await self._reshard(reports, state, placement, decision.order)
        self._begin_supply(reports, decision)
        return await self._idle(reports, state, decision, entry) if isinstance(entry, str) else entry

    def _begin_supply(self, reports: Reports[StageState], decision: Decision[StageAssignment]) -> None:
        """A pool keeps the order of a fixed run, so each of its workers needs every block."""
        if (supply := self._member.supply) is None or decision.is_complete or decision.order is None:
            return
        is_worker = self._world.me in decision.active
        drawn = in_fixed_order(supply.order, decision.step, self._world.me if is_worker else decision.active[0])
        waiting = [peer for peer in decision.active if reports[peer].stock.has_waited]
        supply.begin(lambda: drawn, reports, decision, waiting=waiting)

    def forecast(self, reports: Reports[StageState], decision: Decision[StageAssignment]) -> StageForecast:
        assert self._placement is not None
        move_s = max(report.held.move_s for report in reports.values())
        return StageForecast.of(self._placement, self._world.me, move_s=move_s, synchronous=self._synchronous)

    def bypassed(self) -> None:
        self._placement = self._replicator = None
        self._member.show_wait("on standby")

    async def _hand_over(self, reports: Reports[StageState], state: ShardedState) -> None:
        """Copy the checkpoint of a finished run to the members that lack it."""
        replicator = self._local.replicator(state.version, state.holders, cluster_of(machines_of(reports)))
        if replicator is None:
            return
        self._history.move_to(state.step)
        if lacking := without_checkpoint(reports, state):
            self._member.show_wait(f"copying the trained model to {', '.join(lacking)}")
        else:
            self._member.show_wait("the run has finished, and all members that are present have its model")
        self._record_checkpoint(state.step, await replicator.hand_over(state, lacking))
        if (step := step_to_share(self._job, self._run_options, self._history)) is not None:
            await self._best_model.share(without_bypassed(self._world), step)

    async def _idle(
        self,
        reports: Reports[StageState],
        state: ShardedState | None,
        decision: Decision[StageAssignment],
        lacking: str,
    ) -> Idle:
        """Save `state`, since no member will train on."""
        history = self._history
        self._replicator = None
        if state is not None:
            saved = await self._local.save_live(state, cluster_of(machines_of(reports)))
            if saved is not None:
                self._record_checkpoint(state.step, saved)
            history.move_to(state.step)
        is_finished = history.is_at_end and bool(lacking)  # do not wait only to evaluate
        is_over = (is_finished and not servers(reports)) or len(decision.leaving) == len(reports)
        return Idle(lacking=lacking, is_over=is_over, is_finished=is_finished)

    def _free_memory_for_planner(self) -> None:
        """Free this member's stages if too little memory is left for the planner."""
        if self._job.model.pretrained is None or self._placement is None or self._local.parts is None:
            return
        if self._placement.free_bytes(self._world.me) < PLANNER_BYTES:
            self._local.unload()
            gc.collect()  # modules and their hooks form reference cycles

    async def _reshard(
        self, reports: Reports[StageState], state: ShardedState | None, placement: Placement, order: StageAssignment
    ) -> Epoch | str | None:
        """Carry out `order`. Returns this worker's epoch, None for a reserve, or why training cannot start."""
        world = without_bypassed(self._world)
        history = self._history
        plan = placement.plan
        self._run_options.check_plan(plan)
        step = 0 if state is None else state.step
        active = among(world, plan.peers)
        current = await self._local.set_aside(plan, state)
        shards = self._local.shards(state)
        others = [] if state is None else [peer for peer in plan.peers if peer != world.me]
        rounded_from = self._rounded_from(placement, state)
        compact = rounded_from is not None and len(plan.routes) == 1 and not plan.splits
        serve = partial(resharding.serve, world, compact=compact)
        serving = [world.spawn(serve(peer, shards, self._progress()), "serve") for peer in others]
        loaded = Loaded()
        if world.me in plan.peers:
            ways = interrupted(reports, state) if plan.flows else None
            loaded = await self._load(
                active, plan, None if current else state, shards, order.machines[world.me], step, ways
            )
            if state is not None and (current or loaded.problem):
                await resharding.decline(world)
        for task in serving:
            await task
        ready = await all_gather(world, Tag(LOADED, part=(world.members.epoch,)), loaded, within=LONG_WAIT_S)
        if any(result.problem for result in ready.values()):
            return next(result.problem for result in ready.values() if result.problem)
        example = min(plan.peers, key=lambda peer: state is None or peer not in state.holders)
        refuse_mismatch(loaded.hello or {}, ready[example].hello or {}, example)
        if state is None and self._local.parts is not None:
            await agree(active, hello(plan, self._local.parts, []))
        about = (world.members, order.plan, step, state and state.version.name)
        contents = {peer: ready[peer].contents for peer in plan.peers}
        equal = self._synchronous and not plan.splits
        version = Version.of(hashlib.sha256(repr(about).encode()).hexdigest()[:12], contents, equal=equal)
        version = replace(version, rounded_from=rounded_from)
        self._number = 1 + max(report.held.number for report in reports.values())
        await self._begin(placement, version, step, order)
        if self._local.parts is None:
            return None
        self._version = version
        progress = {peer: report.progress for peer, report in reports.items()}
        report_pending = (
            state is not None and not state.saved and any(progress[peer].seen_to < step for peer in state.holders)
        )
        history.record_reports(step - 1 if report_pending else step)
        has_served = any(each.settled for each in progress.values())
        kept_up_by = servers(reports)
        return Epoch(
            world=active,
            plan=plan,
            parts=self._local.parts,
            report_pending=report_pending,
            baseline=not any(each.has_baseline for each in progress.values()),
            baseline_from=max(progress[peer].baseline_batches for peer in plan.peers),
            progress=1 / cut_steps(plan),
            unmeasured=unmeasured_codecs(plan),
            saves_last=True,
            saves_on_change=not self._synchronous,
            is_alone=len(self._world.peers) == 1,
            keeps_parts=False,
            log_readers=world,
            is_settled=has_served and bool(kept_up_by) and history.is_at_end,
            ends_serving=kept_up_by.issubset if kept_up_by else None,
            fields={"again": 0, "twice": 0},
        )

    def _rounded_from(self, placement: Placement, state: ShardedState | None) -> int | None:
        """`Version.rounded_from` of the epoch that continues `state`."""
        if not (self._job.compress.is_compact and self._synchronous):
            return None
        if state is not None and state.version.rounded_from is not None:
            return state.version.rounded_from
        step = 0 if state is None else state.step
        return step + 1 if is_slow_to_copy(placement.plan, placement.cluster) else None

    async def _load(
        self,
        active: World,
        plan: Plan,
        state: ShardedState | None,
        shards: Mapping[Peer, Shard],
        machine: PoolMachine,
        step: int,
        ways: FlowPaths | None,
    ) -> Loaded:
        """Build this worker's part of `plan`, with the values of `state` if there is one."""
        world = without_bypassed(self._world)
        job = self._job
        loaded = None
        if self._local.parts is None and (problem := await self._weights.download(plan)):
            return Loaded(problem=problem)
        if self._member.shows_wait:
            self._member.show_wait("waiting for all members to download and load their layers")
        began = world.now()
        executor = self._run_options.executor(active, job, plan)
        before = self._local.parts
        if before is None:
            loaded = await world.run(partial(_load_part, executor), LOAD)
        parts = executor.assemble(before=before, preloaded=loaded)
        previous = None if before is None else before.trainer
        if previous is not None and ways is None:
            await previous.discard_unfinished()
        parts.trainer.take_over(previous, step, ways)
        self._local.parts = parts
        if state is not None:
            links = machine.links
            nearest = [world.me, *sorted(links, key=lambda peer: (-links[peer].bandwidth_bytes_per_s, peer))]
            await resharding.take(world, parts, state, resharding.sources(state, nearest), shards, self._progress())
        assert parts.loaded is not None
        self._local.meta = manifest_meta(job, parts.corpus, parts.loaded.frozen)
        self._move_s = self._move_s if loaded is None else world.now() - began
        compared = {name: digest for name, digest in brief(hello(plan, parts, [])).items() if name != "weights"}
        run = job.run.model_dump(include=SHARED_KEYS)
        compared["plan"] = hashlib.sha256(repr((run, job.batch.size)).encode()).hexdigest()[:16]
        return Loaded(contents=tuple(resharding.contents(resharding.live(parts))), hello=compared)

    def _progress(self) -> ProgressText:
        return ProgressText(self._world, "the training state", self._member.show_wait)

    async def _begin(self, placement: Placement, version: Version, step: int, order: StageAssignment) -> None:
        """Start the epoch, once all members have loaded their part of the new plan."""
        world = self._world
        history = self._history
        plan = placement.plan
        folder = self._run_options.folder
        spares = [peer for peer in world.peers if peer not in plan.peers]
        rolled_back = max(0, history.done - step)
        history.restart_from(step)
        self._admitted = True
        self._placement = placement
        self._times = StageTimes(placement, adapts=has_flag(self._job, "adapts"))
        self._replicator = self._local.replicator(version, plan.peers, placement.cluster)
        if self._replicator is not None and self._job.compress.is_compact:
            self._replicator = replace(self._replicator, free_share=free_link_share(plan, world.me))
        layers = {peer: layers_of(plan, peer) for peer in plan.peers}
        world.event("epoch", number=self._number, step=step, peers=list(plan.peers), layers=layers.get(world.me, ""))
        fields: PlanFields = {
            "step": self._member.history.done,
            "steps": self._job.run.steps,
            "epoch": self._number,
            "layers": layers,
            "spares": spares,
            "rolled_back": rolled_back,
        }
        self._member.tell(Report(kind="plan", fields=fields))
        self._weights.prefetch(placement, order)
        await self._local.drop_live()
        if folder is not None:
            await world.run(partial(placement.record, folder.epochs / f"{self._number:04d}"), replication.DISK)

    def _record_checkpoint(self, step: int, result: Path | str) -> None:
        self._history.record_best(latest([self._history.best, self._local.best]))
        self._history.record_checkpoint(step, result, self._run_options.tell)

    async def follow(self, last: Parts | None, notice: LeaderNotice) -> None:
        history = self._history
        if notice.save is not None and self._replicator is not None:
            self._record_checkpoint(notice.save, await self._replicator.replicate(notice.save, {}))
        elif notice.best is not None and self._placement is not None:
            await self._best_model.share(without_bypassed(self._world), notice.best)
        elif notice.report is not None and (fields := notice.report.eval_fields) is not None:
            history.record_eval_loss(fields["loss"])
        if notice.step is not None:
            history.move_to(notice.step)
        if notice.over and self._placement is not None and (logs := self._run_options.logs) is not None:
            with suppress(PeerLost):  # the run is complete without them
                await receive_logs(self._world, logs, self._placement.plan.peers)


def _load_part(executor: Executor) -> ModelPart:
    trained = sum(piece.numel for spec in executor.plan.blocks for piece in spec.slices)
    if executor.job.model.pretrained or trained >= LARGE_MODEL:
        gc.collect()  # modules and their hooks form cycles, which keep the former stage in memory
    return executor.load()
