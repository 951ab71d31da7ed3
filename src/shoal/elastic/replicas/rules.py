"""The decision of an epoch of whole-model replicas: from the members' reports to their roles and their method."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from statistics import median_low

from shoal.core.plan import Plan
from shoal.core.world import Peer
from shoal.data import Drawn
from shoal.data.block_leases import BlockOrder
from shoal.elastic.decision import Decision, LayoutRules, Role
from shoal.elastic.pace import Pace
from shoal.elastic.replicas.assignment import Assignment, assign, recovery_of, settled
from shoal.elastic.replicas.choice_text import describe
from shoal.elastic.replicas.delays import with_delays
from shoal.elastic.replicas.faulty import faulty_members, seniority, set_aside_reason, sound_reports, waiting_reason
from shoal.elastic.replicas.member_state import MemberState, RecoveryPlan, heads_of, plan_recovery
from shoal.elastic.replicas.tuning import Tuner, is_adaptive
from shoal.elastic.reports import Reports, final_holders, servers
from shoal.elastic.shards import leasing
from shoal.job import Job
from shoal.mixing.deltas.group_rule import MOST_STRIDE
from shoal.mixing.pricing.job_prices import trains_all_weights
from shoal.planners.sync import traits_of
from shoal.runtime.hooks.federation import has_sites
from shoal.shared_scripts.jobs import follows_group_rule
from shoal.utils.text import names

ROUGH_DEAD_BAND = 0.35
"""The time for a prompt depends on its answers, and on how many are decoded together, so such speeds are rough."""
LINK_NOISE = 2.0
"""Other traffic may lower the measured bandwidth of a link by up to this factor."""
LEAST_FREE_SHARE = 0.25
"""The share of an uplink that is taken to be left beside shards. If they need more, fewer members can train."""


class ReplicaRules(LayoutRules[MemberState, Assignment]):
    """Args:
    plan: the run's initial plan, whose first peer is the host unless another says so.
    tunes: whether members measure their speeds, and choose shares and synchronisation from them.
    """

    def __init__(self, job: Job, plan: Plan, shared_code: Sequence[str] = (), *, tunes: bool = True) -> None:
        super().__init__(job, shared_code)
        self._plan = plan
        self._tunes = tunes

    def choose(self, reports: Reports[MemberState], previous: Decision[Assignment] | None) -> Decision[Assignment]:
        faulty = faulty_members(reports)
        decision = self._choose(reports, previous)
        if not faulty:
            return decision
        if any(decision.roles[peer] is not Role.STANDBY for peer in faulty):
            return replace(decision, lacking=waiting_reason(faulty))
        return replace(decision, reason="; ".join(filter(None, [set_aside_reason(faulty), decision.reason])))

    def _choose(self, reports: Reports[MemberState], previous: Decision[Assignment] | None) -> Decision[Assignment]:
        sound = sound_reports(reports)
        states = states_of(sound)
        host = self._host(reports)
        finished = bool(final_holders(reports))
        tuner = _after(previous, self.tuner(reports))
        paces = {peer: Pace(report.compute.step_s, report.compute.other_s) for peer, report in sound.items()}
        by_seniority = seniority(sound, () if previous is None or previous.order is None else previous.order.seniority)
        tuner = with_delays(tuner, paces, done=max(state.done for state in states.values()), seniority=by_seniority)
        assignment = assign(states, tuner, steps=0 if finished else self.job.run.steps, host=host)
        if {host, *servers(reports)} & (reports.keys() - assignment.choice.shares.keys()):
            assignment = replace(assignment, hands_over=True)
        if assignment.choice.period:
            assignment = replace(assignment, seniority=by_seniority)
        continuing = assignment.continuing
        step = max(states[peer].done for peer in continuing)
        if not finished and not has_sites(self.job) and len(continuing) == len(reports):
            step = max(step, min(report.progress.due for report in reports.values()))
        return Decision(
            roles={peer: _role(peer, assignment) for peer in reports},
            order=assignment,
            step=step,
            is_complete=finished or step >= self.job.run.steps,
            reason=_reason(settled(tuner, assignment), assignment) if self._tunes else "",
        )

    def decider(self, reports: Reports[MemberState]) -> Peer:
        """One of the largest side that can go on, so that the last decision of a member that was cut off is ignored."""
        states = states_of(reports)
        heads = heads_of(states)
        sizes = Counter(state.line for state in states.values() if state.line in heads)
        host = states.get(self._host(reports))

        def standing(peer: Peer) -> tuple[int, bool, int]:
            line = states[peer].line
            return sizes[line], host is not None and line == host.line, reports[peer].progress.known_epoch

        return max(reports, key=standing)

    def _host(self, reports: Reports[MemberState]) -> Peer:
        return next((peer for peer, report in reports.items() if report.wishes.is_host), self._plan.peers[0])

    def outline(self, order: Assignment) -> object:
        return order.choice.outline

    def drawn(
        self,
        reports: Reports[MemberState],
        recovery: RecoveryPlan,
        step: int,
        shares: Mapping[Peer, int],
        stride: float,
    ) -> Drawn:
        """The samples of an epoch that begins at `step`."""
        drawn = Drawn(leases=recovery.leases, since=step, shares=((step, shares),))
        if stride > 1:
            ahead = (recovery.leases.seen + recovery.again) % sum(self._plan.shares.values())
            drawn = replace(drawn, stride=stride, until=self.job.run.steps, ahead=ahead)
        if self.block_order is None or any(traits_of(part).common_count for part in self.job.by_mixing):
            return drawn
        states = states_of(reports)
        earlier = {peer: (state.drawn, state.done) for peer, state in states.items() if state.drawn is not None}
        return leasing.leased(drawn, self.block_order, leasing.stocks_of(reports), earlier)

    def without_data(self, reports: Reports[MemberState]) -> frozenset[Peer]:
        """The members that have no block of a sharded corpus to begin with."""
        if self.block_order is None:
            return frozenset()
        states = states_of(sound_reports(reports))
        if final_holders(reports) or max(state.done for state in states.values()) >= self.job.run.steps:
            return frozenset()
        leases = plan_recovery(states, ()).leases
        return leasing.without_data(self.block_order, leases, leasing.stocks_of(reports))

    def _links(self, reports: Reports[MemberState]) -> dict[Peer, dict[Peer, tuple[float, float]]]:
        """What the members' links leave for their synchronisation, beside the shards of a corpus."""
        links = {peer: _steadied(report.links.near) for peer, report in reports.items()}
        if self.block_order is None or len(reports) < 2:
            return links
        leases = plan_recovery(states_of(reports), ()).leases
        speeds = {peer: report.compute.speed for peer, report in reports.items()}
        for origin, rate in leasing.upload_rates(self.block_order, leases, leasing.stocks_of(reports), speeds).items():
            links[origin] = _beside(links[origin], rate)
        return links

    def missing_shards(self, reports: Reports[MemberState], decision: Decision[Assignment], order: BlockOrder) -> str:
        assignment = decision.order
        assert assignment is not None
        choice = assignment.choice
        states = states_of(reports)
        recovery = recovery_of(assignment, {peer: states[peer] for peer in assignment.continuing}, (), {})
        drawn = self.drawn(reports, recovery, decision.step, choice.shares, choice.stride)
        return leasing.shortage(drawn, order, reports, self.without_data(reports).intersection(choice.workers))

    def tuner(self, reports: Reports[MemberState]) -> Tuner:
        """A tuner with the reported speeds and links, for the members that are not set aside."""
        reports = sound_reports(reports)
        computes = {peer: report.compute for peer, report in reports.items()}
        is_rough = any(each.is_rough for each in computes.values())
        has_rule = follows_group_rule(self.job) and not is_rough
        tuner = Tuner(
            plan=self._plan,
            micro=max(1, min(each.micro for each in computes.values())),
            speeds={peer: each.speed for peer, each in computes.items()},
            costs={peer: each.pass_cost for peer, each in computes.items() if each.pass_cost is not None},
            updates={peer: each.update_s for peer, each in computes.items() if each.update_s},
            links=self._links(reports),
            fixed=self.job.mixing.extra if self._tunes and is_adaptive(self.job) else None,
            follows_rule=has_rule,
            all_weights=trains_all_weights(self.job),
            most_stride=MOST_STRIDE if has_rule and self.job.batch.adjustable else 1,
            everyone=self.job.data.private,
            machines={peer: each.machine for peer, each in computes.items()},
            byte_s={peer: each.byte_s for peer, each in computes.items()},
            memory_byte_s={peer: each.memory_byte_s for peer, each in computes.items()},
            exchange_s={peer: each.exchange_s for peer, each in computes.items()},
            lean=frozenset(peer for peer, each in computes.items() if each.is_lean),
            without_data=self.without_data(reports) if self._tunes else frozenset(),
            lapses={peer: report.progress.lapses for peer, report in reports.items()},
            stall_s=self.job.run.peer_deadline,
        )
        return replace(tuner, dead_band=ROUGH_DEAD_BAND) if is_rough else tuner


def superseded(reports: Reports[MemberState]) -> list[Peer]:
    """The members that lack the final model while another has it. They take it as it is. Whatever they have trained on
    their own is not merged into it, since others may have exported it."""
    holders = final_holders(reports)
    return [peer for peer in reports if peer not in holders] if holders else []


def states_of(reports: Reports[MemberState]) -> Mapping[Peer, MemberState]:
    """The members' states, once the `superseded` ones have given theirs up, and all have ended their deltas."""
    states = {peer: report.held for peer, report in reports.items()}
    if not (lacking := superseded(reports)):
        return states
    return {
        peer: MemberState(met=(0,) * len(state.met), digests=state.digests)
        if peer in lacking
        else replace(state, undoable=-1)
        for peer, state in states.items()
    }


def _steadied(near: Mapping[Peer, tuple[float, float]]) -> dict[Peer, tuple[float, float]]:
    """One member's links, without the errors of single measurements. They share its uplink, and other traffic can only
    lower a reading, so one that is somewhat below their median is raised to it."""
    usual = median_low([bandwidth for _, bandwidth in near.values()] or [0.0])
    return {
        peer: (latency_s, usual if usual / LINK_NOISE < bandwidth < usual else bandwidth)
        for peer, (latency_s, bandwidth) in near.items()
    }


def _beside(near: Mapping[Peer, tuple[float, float]], rate: float) -> dict[Peer, tuple[float, float]]:
    """One member's links while it also uploads `rate` bytes per second."""
    uplink = max((bandwidth for _, bandwidth in near.values()), default=math.inf)
    free_share = max(LEAST_FREE_SHARE, 1 - rate / uplink)
    return {peer: (latency_s, free_share * bandwidth) for peer, (latency_s, bandwidth) in near.items()}


def _after(previous: Decision[Assignment] | None, tuner: Tuner) -> Tuner:
    if previous is None or previous.order is None:
        return tuner
    return replace(tuner, present=previous.order.choice, arriving=frozenset(previous.with_role(Role.CATCHING_UP)))


def _role(peer: Peer, assignment: Assignment) -> Role:
    if peer in assignment.catching_up:
        return Role.CATCHING_UP
    if peer not in assignment.choice.shares:
        return Role.STANDBY
    return Role.WORKER if assignment.choice.shares[peer] else Role.SPARE


def _reason(tuner: Tuner, assignment: Assignment) -> str:
    reasons = [describe(tuner, assignment.choice)]
    if assignment.catching_up:
        reasons.append(f"training goes on while the model is sent to {names(assignment.catching_up)}")
    return "; ".join(filter(None, reasons))
