"""Elastic runs whose members pool their memory: each membership epoch has a plan of its own.

At each change the members

1. tell each other their devices, links and which shards of the training state they have;
2. find the latest whole state, live or in a checkpoint (`stages.resharding`);
3. get a plan from a member that knows the last one (`stages.pool_planner`), or wait for more members;
4. download and load their stages, and fetch their parameters' state from its holders.

A failure at any point starts this over. Samples and random numbers are functions of the step, so steps that were rolled
back are repeated. Members outside the plan are spares: they keep copies of checkpoints and prefetch weights.

Steps may go back, but `World.regroup` counts only forwards. It is therefore given a clock of its own: the epoch's
`Members.since` plus the steps done in it.
"""

from __future__ import annotations

import gc
import hashlib
import math
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from shoal.core import loading
from shoal.core.decisions import LONG_WAIT_S, all_gather
from shoal.core.inputs import with_restored_model
from shoal.core.plan import Plan
from shoal.core.state.best import latest
from shoal.core.world import Members, Peer, Tag, World
from shoal.errors import FINISHED, LACKS_MEMBERS, NotAdmitted, PeerError, PeerLost, UserError
from shoal.job import Job
from shoal.planners.sync import traits_of
from shoal.runtime.elastic.best_model import share_best, step_to_share
from shoal.runtime.elastic.links import LinkMeter
from shoal.runtime.elastic.spares import Notices, among
from shoal.runtime.elastic.stages import replication, resharding
from shoal.runtime.elastic.stages.local_state import Holdings
from shoal.runtime.elastic.stages.placement import (
    ANY,
    Machine,
    Placement,
    assumed,
    cluster_of,
    layers_of,
    parameters_of,
)
from shoal.runtime.elastic.stages.pool_compaction import ROUNDED_SHARE, exact_copy_s, is_slow_to_copy
from shoal.runtime.elastic.stages.pool_messages import Loaded, Order, Status, Unmeasured, interrupted
from shoal.runtime.elastic.stages.pool_planner import PoolPlanner
from shoal.runtime.elastic.stages.pool_plans import free_link_share, waits_for_links
from shoal.runtime.elastic.stages.replication import Replicator
from shoal.runtime.elastic.stages.resharding import Shard, State, Version
from shoal.runtime.elastic.stages.takeover import could_take_over
from shoal.runtime.flows.flow_trainer import continue_step, unfinished_paths
from shoal.runtime.flows.stage_replicas import FlowPaths
from shoal.runtime.loop.checkpointing import Saver
from shoal.runtime.loop.early_stopping import is_last_step
from shoal.runtime.loop.epoch import Epoch, RunOptions
from shoal.runtime.loop.history import History
from shoal.runtime.loop.log_exchange import receive_logs
from shoal.runtime.loop.membership import LOAD, Membership
from shoal.runtime.loop.reporting import Report
from shoal.runtime.loop.resume_checks import manifest_meta
from shoal.runtime.loop.stopping import Stopping
from shoal.runtime.loop.weights import LocalWeights, download
from shoal.runtime.step.handshake import agree, brief, refuse_mismatch
from shoal.runtime.step.setup import Executor, ModelPart, Parts, hello
from shoal.runtime.step.state_transfer import ProgressText
from shoal.utils.text import size
from shoal.utils.transfer_rate import DownloadStatus

T = TypeVar("T")

WAIT_S = 24 * 3600.0
"""How long to wait for more members: the default lifetime of an invitation."""
PLANNER_BYTES = 250e6
"""An upper estimate of the memory that planning a published model takes: its skeleton, adapters and traces."""
LARGE_MODEL = 4_000_000
"""Trained parameters from which a former stage is worth a garbage collection before the next is loaded."""
REPLICATE_S = 30.0
"""The least time between checkpoints."""
REPLICATION_SHARE = 0.1
"""The largest share of the time for which a checkpoint is being written or copied."""
SHARED_KEYS = {"steps", "seed", "log_every", "eval_every", "keep_best", "patience", "checkpoint_every", "sample"}
"""The keys of ``[run]`` on which all members must agree."""


class Pool(Membership):
    reshards = True

    def __init__(self, world: World, job: Job, plan: Plan, run_options: RunOptions, history: History) -> None:
        super().__init__(world, job, plan, run_options, history)
        if not world.numeric:
            raise UserError("a pooled elastic run cannot be simulated in timing mode", hint="leave out --timing")
        self._own = run_options.cluster or assumed({*plan.peers, world.me})
        self._links = LinkMeter(world)
        self._planner = PoolPlanner(world, job, self._make_room, estimated=run_options.local_workers is not None)
        traits = [traits_of(part) for part in job.by_mixing]
        self._synchronous = all(t.replicas_equal and t.gradients and t.reforms and not t.lags for t in traits)
        """Whether the state between steps is only parameters and optimizer state, equal at all replicas."""
        given = plan.pipelined and {*plan.peers} <= {*self._own.peers} and not waits_for_links(job, plan)
        self._placement = Placement(plan, self._own) if given else None
        self._number = 0 if run_options.folder is None else run_options.folder.last_number(run_options.folder.epochs)
        self._sizes: dict[str, int] = {}  # of the parameters, where weights are downloaded
        self._holdings = Holdings(
            world,
            job,
            run_options.folder,
            history.attendance,
            lambda text: self._tell("waiting", text=text),
            synchronous=self._synchronous,
        )
        self._version: Version | None = None  # of the epoch in which this worker trains
        self._replicator: Replicator | None = None
        self._notices = Notices(world, world.me, ())
        self._upcoming: Collection[str] = ()  # parameters to download before asking for a new plan
        self._offset = 0  # the clock less the step
        self._confirmed = 0  # as in `Status`
        self._move_s = 0.0
        self._waiting_since = None
        self._leaving = False
        self._why = ""  # what the members wait for
        self._servers = set[Peer]()  # the members that keep the run up
        self._has_served = False
        self._admitted = world.founder
        self._checkpoint_due = math.inf
        self._reported_waiting = False  # the user sees the reason until another report replaces it

    async def prepare(self) -> None:
        if not isinstance(self._run_options.weights, LocalWeights):
            self._sizes = await self._world.run(partial(_parameter_sizes, self._job), LOAD)
        await self._holdings.open(resume=self._run_options.resume)

    # ---------------------------------------------------------------------------------------------- while training

    async def regroup(self, *, after_serving: bool = False) -> Members:
        if after_serving:
            self._has_served = True
            self._offset += 1
        if self._version is not None:
            if self._run_options.should_stop() and not self._leaving:
                self._leaving = True  # the next epoch saves this member's state, and then it departs
                self._world.renew()
            self._poll_downloads()
        before = self._world.members
        members = await self._world.regroup(self._clock)
        if members == before and self._version is not None and self._admits_before_first_step():
            self._offset += 1
            return await self._world.regroup(self._clock)
        return members

    @property
    def _clock(self) -> int:
        return self._offset + self._history.done

    def saver(
        self, epoch: Epoch, on_saved: Callable[[int, Path], None], on_failed: Callable[[int, str], None]
    ) -> Saver | None:
        if self._replicator is None:
            return None
        return replication.ReplicatingSaver(
            epoch.world,
            epoch.parts,
            self._replicator,
            partial(self._saved, on_saved),
            partial(self._saved, on_failed),
            self._saving,
        )

    def _saving(self, step: int, began: float) -> None:
        self._saving_since = began
        self._notices.tell(save=step)

    def _saved(self, tell: Callable[[int, Any], None], step: int, result: Any) -> None:
        self._checkpoint_due = math.inf
        self._schedule_checkpoint((self._world.now() - self._saving_since) / REPLICATION_SHARE)
        tell(step, result)

    def _schedule_checkpoint(self, at_least_s: float) -> None:
        """A membership change does not postpone a checkpoint, or frequent changes would prevent all."""
        if self._replicator is not None and (interval := self._job.run.checkpoint_interval):
            now = self._world.now()
            self._checkpoint_due = min(self._checkpoint_due, now + min(interval, max(REPLICATE_S, at_least_s)))
            self._stopping.save_in(self._checkpoint_due - now)

    def stopping(self, epoch: Epoch, before: Stopping | None) -> Stopping:
        self._stopping = Stopping(
            epoch.world, lambda: False, self._run_options.last_step, saves=self._run_options.saves or ()
        )
        self._schedule_checkpoint(self._expected_copy_s() / REPLICATION_SHARE)
        return self._stopping

    def _expected_copy_s(self) -> float:
        """An estimate for rounded checkpoints, until one has been timed."""
        if self._placement is None or self._version is None or self._version.rounded_from is None:
            return 0.0
        return ROUNDED_SHARE * exact_copy_s(self._placement.plan, self._placement.cluster)

    def reported(self, report: Report) -> None:
        if report.kind == "step":
            self._planner.time_stages(report.fields)
        if report.kind in Notices.FORWARDED:
            self._notices.forward(report)

    def leader(self) -> tuple[Peer | None, str]:
        if self._waiting_since is not None and self._why:
            return None, f"{LACKS_MEMBERS}: {self._why}"
        is_idle = self._waiting_since is not None
        if is_idle or self._placement is None or not {*self._placement.plan.peers} <= {*self._world.peers}:
            return None, "the members are loading their layers"
        return self._placement.plan.peers[0], ""

    async def share_result(self) -> None:
        if (step := step_to_share(self._job, self._run_options, self._history)) is not None:
            self._notices.tell(best=step)
            await share_best(self._world, self._job, self._run_options, step)

    async def leave(self, parts: Parts, *, over: bool) -> None:
        self._holdings.parts = parts
        self._keep_live()
        await self._notices.end(self._clock, self._history.done, over=over)

    async def recover(self, last: Parts | None, error: PeerError) -> None:
        history = self._history
        parts = self._holdings.parts
        if self._version is not None and parts is not None and self._synchronous:
            history.move_to(await parts.trainer.recover(history.done))
        self._keep_live()
        if FINISHED in error.why and not self._holdings.held() and not self._world.founder:
            raise UserError(
                "the other members have stopped or finished, and this machine has no checkpoint of the run",
                hint="join again when one of them is running",
            ) from error

    def _keep_live(self) -> None:
        """Training has stopped at a step's boundary."""
        version = self._version
        self._version = None
        if version is not None:
            self._holdings.keep_live(version, self._history.done)

    # ---------------------------------------------------------------------------------------------- between epochs

    async def enter(self, last: Parts | None) -> Epoch | None:
        world = self._world
        history = self._history
        while world.me in (members := await world.regroup(world.members.since)).peers:
            self._offset = members.since - history.done
            if self._waiting_since is not None:
                self._tell("waiting", text=f"measuring links and planning for {', '.join(members.peers)}")
            reports = await self._meet()
            state = resharding.newest({peer: status.held for peer, status in reports.items()})
            self._confirmed = max(status.confirmed for status in reports.values())
            self._servers = {peer for peer, status in reports.items() if status.serves and not status.leaving}
            history.record_best(latest(status.best for status in reports.values()))
            if state is not None and state.saved and is_last_step(self._job, state.step, history.best):
                reports = await self._hand_over(reports, state)
            order = await self._order(reports, state)
            self._why = _with_absent(order.why, reports, state)
            entered = await self._reshard(reports, state, order) if order.plan else self._why
            if isinstance(entered, Epoch):
                return entered
            if entered is not None:
                if state is not None:
                    cluster = cluster_of({peer: status.machine for peer, status in reports.items()})
                    if (saved := await self._holdings.save_live(state, cluster, history.best)) is not None:
                        self._replicated(state.step, saved)
                    history.move_to(state.step)
                finished = history.is_at_end and entered != ""  # do not wait only to evaluate
                if (finished and not self._servers) or all(status.leaving for status in reports.values()):
                    return None
                self._wait(entered)
                if finished and self._run_options.serve:
                    self._tell("serving", chat=False)
            if await self._stand_by():
                return None
        return None

    async def _order(self, reports: Mapping[Peer, Status], state: State | None) -> Order:
        staying = [peer for peer, status in reports.items() if not status.leaving]
        self._history.record_code_owners(peer for peer in staying if reports[peer].runs_shared_code)
        has_steps_left = state is None or not is_last_step(self._job, state.step, self._history.best)
        if self._missing_code and staying and has_steps_left:
            return Order(why=self._missing_code)
        return await self._planner.order(reports, state, self._placement, [*self._sizes])

    async def _hand_over(self, reports: Mapping[Peer, Status], state: State) -> dict[Peer, Status]:
        """Copy the checkpoint of a finished run to the members that lack it. Returns the `reports`, in which those
        members are leaving if another one keeps the run up."""
        cluster = cluster_of({peer: status.machine for peer, status in reports.items()})
        replicator = self._holdings.replicator(state.version, state.holders, cluster)
        lacking = replication.lacking_members(state, {peer: status.held for peer, status in reports.items()})
        if replicator is None:
            return dict(reports)
        self._history.move_to(state.step)
        if lacking:
            self._tell("waiting", text=f"copying the trained model to {', '.join(lacking)}")
        else:
            self._tell("waiting", text="the run has finished, and all members that are present have its model")
        self._replicated(state.step, await replicator.hand_over(state, lacking))
        if (step := step_to_share(self._job, self._run_options, self._history)) is not None:
            await share_best(self._world, self._job, self._run_options, step)
        leaving = {*lacking} - self._servers if self._servers else set[Peer]()
        self._leaving = self._leaving or self._world.me in leaving
        return {peer: replace(status, leaving=status.leaving or peer in leaving) for peer, status in reports.items()}

    async def _meet(self) -> dict[Peer, Status]:
        world = self._world
        weights = self._run_options.weights
        unmeasured = await self._gather("links", Unmeasured(tuple(self._links.unmeasured())))
        await self._links.measure({peer: report.peers for peer, report in unmeasured.items()})
        self._leaving = self._leaving or self._run_options.should_stop()
        own_status = Status(
            machine=Machine.of(self._own, world.me, self._links.links()),
            admitted=self._admitted or bool(self._holdings.held()),
            held=self._holdings.held(),
            confirmed=max(self._confirmed, self._holdings.confirmed),
            seen_to=self._history.reported_step,
            epoch=self._number,
            knows_plan=self._placement is not None,
            missing=tuple(weights.missing_bytes([name]) for name in self._sizes),
            move_s=self._move_s,
            leaving=self._leaving,
            serves=self._run_options.serve,
            has_served=self._has_served,
            runs_shared_code=self._run_options.runs_shared_code,
            speeds=self._planner.speeds.known,
            has_baseline=self._history.has_baseline,
            baseline_batches=self._history.baseline.batches,
            best=latest([self._history.best, self._holdings.best]),
            ways=unfinished_paths(self._holdings.parts, self._history.done),
        )
        reports = await self._gather("status", own_status)
        if not any(status.admitted for status in reports.values()):
            raise NotAdmitted  # they would begin another run from step 0
        return self._planner.with_agreed_speeds(reports)

    async def _gather(self, subject: str, own: T) -> dict[Peer, T]:
        return await all_gather(self._world, self._tag(subject), own, within=LONG_WAIT_S)

    def _tag(self, subject: str) -> Tag:
        return Tag(f"pool-{subject}", part=(self._world.members.epoch,))

    def _make_room(self) -> None:
        """Free this member's stages if the planner would not fit beside them."""
        if self._job.model.pretrained is None or self._placement is None or self._holdings.parts is None:
            return
        if self._placement.free_bytes(self._world.me) < PLANNER_BYTES:
            self._holdings.unload()
            gc.collect()  # modules and their hooks form reference cycles

    async def _reshard(self, reports: Mapping[Peer, Status], state: State | None, order: Order) -> Epoch | str | None:
        """Carry out `order`. Returns this worker's epoch, None for a spare, or the reason why training cannot start."""
        world = self._world
        history = self._history
        plan = self._planner.plan_of(order, reports, state)
        self._run_options.check_plan(plan)
        placement = Placement(plan, cluster_of({peer: status.machine for peer, status in reports.items()}))
        step = 0 if state is None else state.step
        active = among(world, plan.peers)
        current = await self._holdings.set_aside(plan, state)
        shards = self._holdings.shards(state)
        others = [] if state is None else [peer for peer in plan.peers if peer != world.me]
        rounded_from = self._rounded_from(placement, state)
        compact = rounded_from is not None and len(plan.routes) == 1 and not plan.splits
        serve = partial(resharding.serve, world, compact=compact)
        serving = [world.spawn(serve(peer, shards, self._progress()), "serve") for peer in others]
        loaded = Loaded()
        if world.me in plan.peers:
            ways = interrupted(reports, state) if plan.flows else None
            loaded = await self._load(
                active, plan, None if current else state, shards, reports[world.me].machine, step, ways
            )
            if state is not None and (current or loaded.problem):
                await resharding.decline(world)
        for task in serving:
            await task
        ready = await self._gather("loaded", loaded)
        if any(result.problem for result in ready.values()):
            return next(result.problem for result in ready.values() if result.problem)
        example = min(plan.peers, key=lambda peer: state is None or peer not in state.holders)
        refuse_mismatch(loaded.hello or {}, ready[example].hello or {}, example)
        if state is None and self._holdings.parts is not None:
            await agree(active, hello(plan, self._holdings.parts, []))
        about = (world.members, order.plan, step, state and state.version.name)
        contents = {peer: ready[peer].contents for peer in plan.peers}
        equal = self._synchronous and not plan.splits
        version = Version.of(hashlib.sha256(repr(about).encode()).hexdigest()[:12], contents, equal=equal)
        version = replace(version, rounded_from=rounded_from)
        self._number = 1 + max(status.epoch for status in reports.values())
        await self._begin(placement, version, step, order)
        if self._holdings.parts is None:
            return None
        self._version = version
        report_pending = (
            state is not None and not state.saved and any(reports[peer].seen_to < step for peer in state.holders)
        )
        history.record_reports(step - 1 if report_pending else step)
        has_served = any(status.has_served for status in reports.values())
        counts = {"again": 0, "twice": 0}
        return Epoch(
            world=active,
            plan=plan,
            parts=self._holdings.parts,
            report_pending=report_pending,
            baseline=not any(status.has_baseline for status in reports.values()),
            baseline_from=max(reports[peer].baseline_batches for peer in plan.peers),
            saves_last=True,
            saves_on_change=not self._synchronous,
            is_alone=self._is_alone,
            is_settled=has_served and bool(self._servers) and history.is_at_end,
            ends_serving=self._servers.issubset if self._servers else None,
            fields=counts,
        )

    def _rounded_from(self, placement: Placement, state: State | None) -> int | None:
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
        state: State | None,
        shards: Mapping[Peer, Shard],
        machine: Machine,
        step: int,
        ways: FlowPaths | None,
    ) -> Loaded:
        """Build this worker's part of `plan`, with the values of `state` if there is one."""
        world = self._world
        job = self._job
        loaded = None
        if self._holdings.parts is None and (problem := await self._download(plan)):
            return Loaded(problem=problem)
        if self._reported_waiting:
            self._tell("waiting", text="waiting for all members to download and load their layers")
        began = world.now()
        executor = self._run_options.executor(active, job, plan)
        before = self._holdings.parts
        if before is None:
            loaded = await world.run(partial(_load_part, executor), LOAD)
        parts = executor.assemble(before=before, preloaded=loaded)
        await continue_step(before, parts, step, ways)
        self._holdings.parts = parts
        if state is not None:
            links = machine.links
            nearest = [world.me, *sorted(links, key=lambda peer: (-links[peer].bandwidth_bytes_per_s, peer))]
            await resharding.take(world, parts, state, resharding.sources(state, nearest), shards, self._progress())
        assert parts.loaded is not None
        self._holdings.meta = manifest_meta(job, parts.corpus, parts.loaded.frozen)
        self._move_s = self._move_s if loaded is None else world.now() - began
        compared = {name: digest for name, digest in brief(hello(plan, parts, [])).items() if name != "weights"}
        run = job.run.model_dump(include=SHARED_KEYS)
        compared["plan"] = hashlib.sha256(repr((run, job.batch.size, job.optimizer.lr)).encode()).hexdigest()[:16]
        return Loaded(contents=tuple(resharding.contents(resharding.live(parts))), hello=compared)

    def _progress(self) -> ProgressText:
        return ProgressText(self._world, "the training state", lambda text: self._tell("waiting", text=text))

    def _expanded(self, parameters: Collection[str]) -> Collection[str]:
        return self._sizes if ANY in parameters else parameters

    async def _download(self, plan: Plan) -> str:
        def progress(status: DownloadStatus) -> None:
            self._tell("waiting", text=f"downloading this member's layers: {status}")

        run_options = self._run_options
        parameters = self._expanded(parameters_of(plan, self._world.me))
        return await download(self._world, run_options.weights, parameters, progress, run_options.should_stop)

    async def _begin(self, placement: Placement, version: Version, step: int, order: Order) -> None:
        """All members have their part of the new plan."""
        world = self._world
        history = self._history
        plan = placement.plan
        folder = self._run_options.folder
        spares = [peer for peer in world.peers if peer not in plan.peers]
        rolled_back = max(0, history.done - step)
        history.restart_from(step)
        self._admitted = True
        self._placement = placement
        self._planner.speeds.begin(placement)
        self._waiting_since = None
        self._offset = world.members.since - step
        self._notices = Notices(world, plan.peers[0], spares)
        self._replicator = self._holdings.replicator(version, plan.peers, placement.cluster)
        if self._replicator is not None and self._job.compress.is_compact:
            self._replicator = replace(self._replicator, free_share=free_link_share(plan, world.me))
        layers = {peer: layers_of(plan, peer) for peer in plan.peers}
        world.event("epoch", number=self._number, step=step, peers=list(plan.peers), layers=layers.get(world.me, ""))
        fields = {"epoch": self._number, "layers": layers, "spares": spares, "rolled_back": rolled_back}
        self._tell("plan", **fields)
        self._prefetch(placement, order)
        await self._holdings.drop_live()
        if folder is not None:
            await world.run(partial(placement.record, folder.epochs / f"{self._number:04d}"), replication.DISK)

    def _prefetch(self, placement: Placement, order: Order) -> None:
        """Download this member's layers of a better plan in the background, or else those that it could take over."""
        weights = self._run_options.weights
        me = self._world.me
        wanted = self._expanded((order.upcoming or {}).get(me, ()))
        self._upcoming = wanted if weights.missing_bytes(wanted) else ()
        purpose = "will take over"
        if not self._upcoming:
            wanted = could_take_over(placement, me, self._sizes) if self._job.run.prefetch else ()
            purpose = "could take over after a failure; `shoal join --no-prefetch` declines that"
        weights.prefetch(wanted)
        if nbytes := weights.missing_bytes(wanted):
            self._tell("note", text=f"downloading {size(nbytes)} of layers that this member {purpose}")

    def _replicated(self, step: int, result: Path | str) -> None:
        self._history.record_best(latest([self._history.best, self._holdings.best]))
        self._history.record_checkpoint(step, result, self._run_options.tell)

    def _wait(self, why: str) -> None:
        """Begin an idle epoch, in which no member trains."""
        world = self._world
        self._notices = Notices(world, world.peers[0], world.peers[1:], idle=True)
        self._replicator = None
        self._waiting_since = self._waiting_since or world.now() or 1e-9
        self._why = why
        if why:
            world.event("waiting", why=why)
            self._tell("waiting", text=f"{LACKS_MEMBERS}: {why}")

    async def _stand_by(self) -> bool:
        """Be a spare, or wait, until the members change. Returns whether the run has ended instead."""
        history = self._history
        while True:
            notice = await self._notices.next(self._poll)
            if notice.save is not None and self._replicator is not None:
                self._replicated(notice.save, await self._replicator.replicate(notice.save, {}))
            elif notice.best is not None:
                await share_best(self._world, self._job, self._run_options, notice.best)
            elif notice.report is not None:
                self._run_options.tell(self._with_own_traffic(notice.report))
                if notice.report.kind == "eval":
                    history.record_eval_loss(notice.report.fields["loss"])
            if notice.step is not None:
                history.move_to(notice.step)
            if notice.over and self._placement is not None and (logs := self._run_options.logs) is not None:
                with suppress(PeerLost):  # the run is complete without them
                    await receive_logs(self._world, logs, self._placement.plan.peers)
            if notice.last:
                return notice.over

    def _with_own_traffic(self, report: Report) -> Report:
        if report.kind != "step" or self._run_options.local_workers is None:
            return report
        traffic = {"local_sent_bytes": self._world.sent_bytes, "local_received_bytes": self._world.received_bytes}
        return replace(report, fields=report.fields | traffic)

    def _poll(self) -> None:
        if (self._leaving or self._run_options.should_stop()) and not self._departing:
            self._departing = True
            self._world.depart()
        if self._waiting_since is not None and self._world.now() > self._waiting_since + WAIT_S:
            hint = "add more members, and continue with --resume"
            raise UserError(f"waited {WAIT_S / 3600:g} hours for more members: {self._why}", hint=hint)
        self._poll_downloads()

    def _poll_downloads(self) -> None:
        if self._upcoming and not self._run_options.weights.missing_bytes(self._upcoming):
            self._upcoming = ()
            self._world.renew()

    def _tell(self, kind: Any, **fields: Any) -> None:
        self._reported_waiting = kind == "waiting"
        self._run_options.tell(
            Report(kind=kind, fields={"step": self._history.done, "steps": self._job.run.steps, **fields})
        )


def _with_absent(why: str, reports: Mapping[Peer, Status], state: State | None) -> str:
    """`why` there is no plan, and which of the members that computed `state` have left."""
    if not why or state is None:
        return why
    absent = [peer for peer in sorted(state.version.covers) if peer not in reports or reports[peer].leaving]
    return f"{why}; absent: {', '.join(absent)}" if absent else why


def _parameter_sizes(job: Job) -> dict[str, int]:
    loaded = with_restored_model(job, partial(loading.skeleton, job))
    return {name: parameter.numel() for name, parameter in loaded.model.named_parameters()}


def _load_part(executor: Executor) -> ModelPart:
    trained = sum(piece.numel for spec in executor.plan.blocks for piece in spec.slices)
    if executor.job.model.pretrained or trained >= LARGE_MODEL:
        gc.collect()  # modules and their hooks form cycles, which keep the former stage in memory
    return executor.load()
