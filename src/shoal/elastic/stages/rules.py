"""The decision of an epoch of a pool: the state to go on from, the plan, and who holds a stage in it."""

from __future__ import annotations

import gc
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace

from shoal.core.plan import Plan
from shoal.core.world import Link, Peer
from shoal.data.block_leases import BlockOrder
from shoal.elastic.decision import Decision, LayoutRules, Role, with_absent
from shoal.elastic.reports import Reports, agreed_best, servers
from shoal.elastic.shards.leasing import in_fixed_order, shortage
from shoal.elastic.stages import resharding
from shoal.elastic.stages.change_text import describe, describe_lapses
from shoal.elastic.stages.machines import PoolMachine, cluster_of
from shoal.elastic.stages.messages import StageAssignment, StageState
from shoal.elastic.stages.placement import ANY, Chooser, Placement, parameters_of
from shoal.elastic.stages.replication import lacking_members
from shoal.elastic.stages.resharding import ShardedState
from shoal.elastic.stages.stage_links import with_agreed_links
from shoal.elastic.stages.stage_speeds import with_agreed_speeds
from shoal.job import Job
from shoal.runtime.loop.early_stopping import is_last_step


class StageRules(LayoutRules[StageState, StageAssignment]):
    """The decision logic of a pool.

    Args:
        initial: the placement to continue before the first decision, if any.
        parameters: the names for `StageState.missing`.
        estimated: as for `with_agreed_speeds`.
        before_planning: as for `Chooser`.
    """

    def __init__(
        self,
        job: Job,
        shared_code: Sequence[str] = (),
        *,
        initial: Placement | None = None,
        parameters: Sequence[str] = (),
        estimated: bool = False,
        before_planning: Callable[[], None] = lambda: None,
    ) -> None:
        super().__init__(job, shared_code)
        self._initial = initial and replace(initial, is_measured=False)
        self._parameters = parameters
        self._estimated = estimated
        self._chooser = Chooser(job, before_planning)

    def decider(self, reports: Reports[StageState]) -> Peer:
        """The member that decides: one that knows the latest decision, and preferably has some of the state."""
        state = newest_state(reports)
        holders = () if state is None else state.holders

        def knowledge(peer: Peer) -> tuple[int, bool, bool, int]:
            report = reports[peer]
            return report.progress.known_epoch, report.progress.admitted, peer in holders, report.held.number

        return max(reports, key=knowledge)

    def missing_shards(
        self, reports: Reports[StageState], decision: Decision[StageAssignment], order: BlockOrder
    ) -> str:
        waiting = [peer for peer in decision.active if reports[peer].stock.has_waited]
        return shortage(in_fixed_order(order, decision.step, decision.active[0]), order, reports, waiting)

    def choose(
        self, reports: Reports[StageState], previous: Decision[StageAssignment] | None
    ) -> Decision[StageAssignment]:
        state = newest_state(reports)
        step = 0 if state is None else state.step
        is_complete = state is not None and is_last_step(self.job, step, agreed_best(reports))
        leaving = _leaving(reports, state if is_complete else None)
        idle = Decision[StageAssignment](
            roles=dict.fromkeys(reports, Role.RESERVE), step=step, is_complete=is_complete, leaving=leaving
        )
        if leaving:
            return idle
        absent = () if state is None else state.version.covers.keys() - reports.keys()
        if step < (confirmed := max(report.held.confirmed for report in reports.values())):
            lacking = f"no member has all of the checkpoint of step {confirmed}"
            return replace(idle, lacking=with_absent(lacking, absent))

        def missing(peer: Peer, parameters: Collection[str]) -> float:
            sizes = zip(self._parameters, reports[peer].held.missing, strict=False)
            return sum(nbytes for name, nbytes in sizes if name in parameters or ANY in parameters)

        known = reports[self._member_with_timings(reports, previous)].held.speeds
        machines = with_agreed_speeds(machines_of(reports), known, estimated=self._estimated)
        current = self._initial
        if previous is not None and previous.order is not None:
            current = placement_of(previous.order)
            machines = with_agreed_links(machines, previous.order.machines)
        move_s = max(report.held.move_s for report in reports.values())
        lapses = {peer: report.progress.lapses for peer, report in reports.items()}
        steps = self.job.run.steps - step
        choice = self._chooser.choose(machines, current, steps=steps, move_s=move_s, missing=missing, lapses=lapses)
        if self.job.model.pretrained:
            gc.collect()  # the planner's skeleton of the model
        if choice.plan is None:
            return replace(idle, lacking=with_absent(choice.why, absent))
        upcoming = choice.upcoming and {
            peer: tuple(sorted(parameters_of(choice.upcoming, peer))) for peer in choice.upcoming.peers
        }
        roles = {peer: Role.WORKER if peer in choice.plan.peers else Role.RESERVE for peer in reports}
        order = StageAssignment(plan=choice.plan.to_json(), machines=machines, upcoming=upcoming)
        reason = "" if current is None else describe(current, Placement(choice.plan, cluster_of(machines)))
        reason = reason or describe_lapses(choice.plan, lapses)
        return replace(idle, roles=roles, order=order, reason=reason)

    def _member_with_timings(self, reports: Reports[StageState], previous: Decision[StageAssignment] | None) -> Peer:
        """A member that has the latest timings of the stages, which reserves do not get."""
        decider = self.decider(reports)
        epoch = reports[decider].progress.known_epoch
        workers = () if previous is None else previous.active
        informed = [peer for peer in workers if peer in reports and reports[peer].progress.known_epoch == epoch]
        return informed[0] if informed else decider

    def outline(self, order: StageAssignment) -> object:
        return replace(Plan.from_json(order.plan), prediction=None).to_json()


def newest_state(reports: Reports[StageState]) -> ShardedState | None:
    """The latest whole state that the members have, live or in a checkpoint."""
    return resharding.newest({peer: report.held.states for peer, report in reports.items()})


def rival_holders(reports: Reports[StageState], job: Job) -> list[Peer]:
    """The members that have finished the run apart from the others, and have stored a model of their own. The run's
    result is the model of the host's side, or else of the largest."""
    best = agreed_best(reports)
    finals = [
        state
        for state in resharding.states({peer: report.held.states for peer, report in reports.items()})
        if state.saved and state.version.is_whole(state.shards) and is_last_step(job, state.step, best)
    ]

    def side(state: ShardedState) -> set[Peer]:
        known = (reports[peer].progress.attendance.holders(state.step) for peer in state.holders)
        return {*state.holders}.union(*known)

    def standing(state: ShardedState) -> tuple[bool, int]:
        return any(reports[peer].wishes.is_host for peer in state.holders), len(side(state))

    result = side(max(finals, key=standing)) if finals else set[Peer]()
    return sorted({peer for state in finals if result.isdisjoint(side(state)) for peer in state.holders})


def without_checkpoint(reports: Reports[StageState], state: ShardedState) -> list[Peer]:
    """The members that have no complete checkpoint of the step of `state`."""
    return lacking_members(state, {peer: report.held.states for peer, report in reports.items()})


def machines_of(reports: Reports[StageState]) -> Mapping[Peer, PoolMachine]:
    machines: dict[Peer, PoolMachine] = {}
    for peer, report in reports.items():
        device = report.compute.device
        host = report.compute.host
        assert device is not None
        assert host is not None
        links = {other: Link(*link) for other, link in report.links.near.items()}
        machines[peer] = PoolMachine(device=device, host=host, links=links)
    return machines


def placement_of(order: StageAssignment) -> Placement:
    return Placement(Plan.from_json(order.plan), cluster_of(order.machines))


def _leaving(reports: Reports[StageState], final: ShardedState | None) -> tuple[Peer, ...]:
    """The members that leave: those that wish to and, while others keep a finished run up, those that have only come
    for its checkpoint."""
    kept_up_by = servers(reports)
    visitors = without_checkpoint(reports, final) if final is not None and final.saved and kept_up_by else ()
    return tuple(peer for peer, report in reports.items() if report.wishes.leaving or peer in {*visitors} - kept_up_by)
