"""Which plan the members of a pooled run train with after a membership change.

Placement is sticky. The current plan stays while its members are there, unless the remaining steps repay moving layers;
a spare takes the place of a lost member; and of members that could hold a stage, the one that has its weights gets it.
If a link has changed, the plan is made anew unless moving takes long, since codecs and micro-batches depend on it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import combinations, permutations
from pathlib import Path

from shoal.cluster import Cluster, Device, dump
from shoal.core.plan import Plan
from shoal.core.world import Members, Peer
from shoal.elastic.lapses import Intervals, lapses_per_s
from shoal.elastic.stages.machines import PoolMachine, cluster_of
from shoal.elastic.stages.pool_plans import planned, recut, step_s
from shoal.elastic.stages.repricing import changed_links, reassigned, relinked, speeds_differ
from shoal.errors import UserError
from shoal.job import Job
from shoal.planners import planning
from shoal.runtime.step.stage_replicas import pools, reformed
from shoal.utils.files import write_whole
from shoal.utils.text import size

LEAST_GAIN = 0.05
"""The minimum predicted gain, as a fraction of a step, for which layers are moved."""
SLOW = 0.5
"""The planner is also run without members below this fraction of the fastest device's speed."""
ROLLED_BACK_S = 30.0
"""About the time between a pool's checkpoints."""
ANY = "*"
"""Stands for all parameters, where a stage runs an operator graph or the whole model."""


@dataclass(frozen=True, slots=True)
class Placement:
    """A plan, and the cluster that its prediction is for. Unless that `is_measured`, its links are a cluster file's."""

    plan: Plan
    cluster: Cluster
    is_measured: bool = True

    def free_bytes(self, peer: Peer) -> float:
        """The memory of `peer` that the plan does not use."""
        used = _memory(self.plan, peer) if peer in self.plan.peers else 0.0
        return self.cluster.device(peer).memory_bytes - used

    def record(self, folder: Path) -> None:
        with suppress(OSError):  # a full disk must not end the run
            folder.mkdir(parents=True, exist_ok=True)
            write_whole(folder / "plan.json", self.plan.to_json() + "\n")
            write_whole(folder / "cluster.toml", dump(self.cluster))


@dataclass(frozen=True, slots=True, kw_only=True)
class PlanChoice:
    """The plan for the next epoch.

    Args:
        plan: None if the members cannot train; `why` then says what they lack.
        upcoming: a better plan, which is taken when its members have downloaded their weights.
    """

    plan: Plan | None
    why: str = ""
    upcoming: Plan | None = None


def parameters_of(plan: Plan, device: Peer) -> set[str]:
    """The parameters whose pretrained weights `device` needs."""
    names: set[str] = set()
    if device in plan.peers:
        for segment in plan.segments_of(device):
            names.update((ANY,) if segment.span is None else segment.span.parameters)
    return names


def layers_of(plan: Plan, peer: Peer) -> str:
    """The layers of `peer`, for display."""
    spans = [(s.layers[0], s.layers[-1]) if s.layers else ("the whole model",) for s in plan.segments_of(peer)]
    return ", ".join(
        " to ".join(dict.fromkeys(end.removeprefix("base_model.model.") for end in ends)) for ends in spans
    )


class Chooser:
    """Chooses plans for one job, and remembers the planner's last answers.

    Args:
        before_planning: called each time before the planner runs.
    """

    def __init__(self, job: Job, before_planning: Callable[[], None] = lambda: None) -> None:
        self._job = job
        self._before_planning = before_planning
        self._answers: dict[str, Plan | UserError] = {}

    def choose(
        self,
        machines: Mapping[Peer, PoolMachine],
        current: Placement | None,
        *,
        steps: int,
        move_s: float,
        missing: Callable[[Peer, Collection[str]], float],
        lapses: Intervals | None = None,
    ) -> PlanChoice:
        """The plan that is predicted to finish the run soonest.

        Args:
            steps: the number of remaining steps.
            move_s: the pause in training to move layers whose weights are on disk.
            missing: the bytes that a member would have to download for these parameters.
            lapses: how often the members lose each other.
        """
        cluster = cluster_of(machines)
        failure_s = self._job.run.peer_deadline + 2 * move_s
        costs = _Costs(cluster, current, max(1, steps), missing, lapses or {}, failure_s)
        kept = None if current is None else costs.continued(current)
        if current is not None and kept is not None and (kept.flows or costs.is_as_good(kept, current)):
            return PlanChoice(plan=kept)
        best = min(self._candidates(machines, costs), key=costs.total_s, default=None)
        if best is None or kept is None:
            return PlanChoice(plan=best or kept, why="" if best or kept else _lacking(self._plan_for(cluster), cluster))
        gain = costs.step_s(kept) - costs.step_s(best)
        if current is None or kept.routes != current.plan.routes:  # layers move anyway
            return PlanChoice(plan=min(kept, best, key=costs.total_s))
        moving_s = costs.download_s(best) + (move_s if costs.total_s(best)[1] else 0.0)
        if costs.has_other_links(kept.peers) and moving_s <= LEAST_GAIN * steps * step_s(best, cluster):
            return PlanChoice(plan=best)  # its codecs suit the links, even if those of `kept` would be faster
        if (
            gain < LEAST_GAIN * step_s(kept, cluster)
            or gain * (steps - costs.download_s(best) / step_s(kept, cluster)) < move_s
        ):
            return PlanChoice(plan=kept)
        return PlanChoice(plan=kept, upcoming=best) if costs.download_s(best) else PlanChoice(plan=best)

    def _candidates(self, machines: Mapping[Peer, PoolMachine], costs: _Costs) -> list[Plan]:
        """New plans for the members. If only their speeds have changed, and moderately, only the cuts move."""
        cluster = costs.cluster
        current = costs.current
        fastest = max(device.flops for device in cluster.devices)
        fast = {peer: machine for peer, machine in machines.items() if machine.device.flops >= SLOW * fastest}
        has_same_members = current is not None and {*current.plan.peers} == {*fast} == {*machines}
        if current is not None and has_same_members and costs.is_outdated(current) and not costs.has_other_links(fast):
            self._before_planning()
            if (plan := recut(self._job, current.plan, cluster)) is not None:
                return [plan]
        answers = [self._plan_for(cluster)]
        if len(fast) < len(machines):
            answers.append(self._plan_for(cluster_of(fast)))
        if steady := costs.steady_members():
            answers.append(self._plan_for(cluster_of({peer: machines[peer] for peer in steady})))
        fresh = [costs.assigned(Placement(plan, cluster)) for plan in answers if isinstance(plan, Plan)]
        if not fresh and (plan := self._for_equal_speeds(cluster)) is not None:
            return [plan]
        return fresh

    def _for_equal_speeds(self, cluster: Cluster) -> Plan | None:
        """A plan as if all members were as slow as the slowest, for planners that would overfill the faster ones."""
        slowest = min(device.flops for device in cluster.devices)
        devices = tuple(replace(device, flops=slowest) for device in cluster.devices)
        answer = self._plan_for(replace(cluster, devices=devices))
        return answer if isinstance(answer, Plan) else None

    def _plan_for(self, cluster: Cluster) -> Plan | UserError:
        key = repr((cluster.devices, [cluster.link(*ends) for ends in permutations(cluster.peers, 2)]))
        if key not in self._answers:
            self._answers = dict([*self._answers.items()][-3:])
            self._before_planning()
            try:
                self._answers[key] = planned(self._job, cluster)
            except UserError as error:
                self._answers[key] = error.with_traceback(None)
        return self._answers[key]


def _lacking(error: Plan | UserError, cluster: Cluster) -> str:
    assert isinstance(error, UserError)
    count = len(cluster.devices)
    memory_bytes = sum(device.memory_bytes for device in cluster.devices)
    members = f"{count} member{' has' if count == 1 else 's have'} {size(memory_bytes)}"
    if not isinstance(error, planning.DoesNotFit):
        return f"{error.problem}; {members}"
    return f"needs {size(max(sum(error.memory.values()), memory_bytes + error.shortage.lacking))}, {members}"


@dataclass(frozen=True, slots=True)
class _Costs:
    """Compares plans by the time until the run ends.

    Args:
        failure_s: the time to notice a failure, and to move layers away from the member and back.
    """

    cluster: Cluster
    current: Placement | None
    steps: int
    missing: Callable[[Peer, Collection[str]], float]
    lapses: Intervals
    failure_s: float

    def step_s(self, plan: Plan) -> float:
        """With the failures that are expected. Each rolls back `ROLLED_BACK_S`, but no more than since the last."""
        rate = lapses_per_s(self.lapses, plan.peers)
        return step_s(plan, self.cluster) * (1 + rate * self.failure_s + min(1.0, rate * ROLLED_BACK_S))

    def steady_members(self) -> list[Peer]:
        """If some members keep failing, the others: those that the best-placed member does not lose."""
        peers = self.cluster.peers
        if not lapses_per_s(self.lapses, peers):
            return []
        losses = {one: [other for other in peers if lapses_per_s(self.lapses, (one, other))] for one in peers}
        present = () if self.current is None else self.current.plan.peers
        anchor = min(peers, key=lambda peer: (len(losses[peer]), peer not in present, -self.cluster.device(peer).flops))
        return [peer for peer in peers if peer not in losses[anchor]]

    def download_s(self, plan: Plan) -> float:
        lacking = {peer: self.missing(peer, parameters_of(plan, peer)) for peer in plan.peers}
        return max(nbytes / self.cluster.host_of(peer).down_bytes_per_s for peer, nbytes in lacking.items())

    def total_s(self, plan: Plan) -> tuple[float, int]:
        """The time until the run ends and, to break ties, the number of members that would load other layers."""
        before = None if self.current is None else self.current.plan
        moved = sum(before is None or _operators(before, peer) != _operators(plan, peer) for peer in plan.peers)
        return float(f"{self.step_s(plan) * self.steps + self.download_s(plan):.3g}"), moved

    def is_as_good(self, kept: Plan, current: Placement) -> bool:
        """Whether planning can be skipped: no member is new, and `kept` starts at once and is no slower than before."""
        known = {*self.cluster.peers} <= {*current.cluster.peers} and {*self.cluster.peers} <= {*kept.peers}
        fast = self.step_s(kept) <= (1 + LEAST_GAIN) * step_s(current.plan, current.cluster)
        return known and fast and not self.download_s(kept) and not self.is_outdated(current)

    def continued(self, current: Placement) -> Plan | None:
        """The current plan, with spares in place of lost members; None if there are none that fit."""
        plan = current.plan
        present = {*self.cluster.peers}
        if any(self._has_shrunk(current, peer) for peer in present & {*plan.peers}):
            return None
        if plan.flows and all(present & {*pool} for pool in pools(plan)):
            return self._refilled(plan)
        lost = [peer for peer in plan.peers if peer not in present]
        if lost and not plan.pipelined:
            return None
        if not lost:
            return self._repriced(current)
        holder = {peer: peer for peer in plan.peers}
        spares = sorted(present - {*plan.peers}, key=lambda peer: (-self.cluster.device(peer).flops, peer))
        for role in sorted(lost, key=lambda role: -_memory(plan, role)):
            if (spare := next((peer for peer in spares if self._fits(current, role, peer)), None)) is None:
                return None
            holder[role] = spare
            spares.remove(spare)
        return self._improved(current, holder, lost) if self._keeps_teams(current, holder) else None

    def _repriced(self, current: Placement) -> Plan:
        """The current plan, with a prediction for the speeds and links as they are now."""
        plan = current.plan
        assumed = current.cluster
        if self.has_other_links(plan.peers):
            plan = relinked(plan, assumed, self.cluster)
            assumed = replace(self.cluster, devices=tuple(map(partial(_at_speed_of, assumed), self.cluster.devices)))
        return reassigned(plan, assumed, {peer: peer for peer in plan.peers}, self.cluster)

    def has_other_links(self, peers: Collection[Peer]) -> bool:
        """Whether a link between two of `peers` has changed since the current plan was made."""
        if self.current is None or not self.current.is_measured:
            return False
        return any({*ends} <= {*peers} for ends in changed_links(self.current.cluster, self.cluster))

    def is_outdated(self, current: Placement) -> bool:
        """Whether speeds or links have changed."""
        return speeds_differ(current.plan, current.cluster, self.cluster) or self.has_other_links(self.cluster.peers)

    def _has_shrunk(self, current: Placement, peer: Peer) -> bool:
        """Whether `peer` has returned with less memory than before, and than its part of the plan needs."""
        before = current.cluster.device(peer).memory_bytes
        return self.cluster.device(peer).memory_bytes < min(before, _memory(current.plan, peer))

    def assigned(self, fresh: Placement) -> Plan:
        """`fresh` with its stages at the members that have most of their weights."""
        plan = fresh.plan
        return self._improved(fresh, {peer: peer for peer in plan.peers}, plan.peers) if plan.pipelined else plan

    def _improved(self, placed: Placement, holder: dict[Peer, Peer], roles: Collection[Peer]) -> Plan:
        """Swap the holders of `roles`, with each other and with spares, while that shortens the run."""
        best = reassigned(placed.plan, placed.cluster, holder, self.cluster)
        cost = self.total_s(best)
        fixed = {peer for role, peer in holder.items() if role not in roles}
        for _ in roles:
            before = cost
            for a, b in combinations([peer for peer in self.cluster.peers if peer not in fixed], 2):
                swapped = {role: {a: b, b: a}.get(peer, peer) for role, peer in holder.items()}
                fits = swapped != holder and all(self._fits(placed, role, swapped[role]) for role in roles)
                if fits and self._keeps_teams(placed, swapped):
                    plan = reassigned(placed.plan, placed.cluster, swapped, self.cluster)
                    if (swapped_cost := self.total_s(plan)) < cost:
                        best = plan
                        cost = swapped_cost
                        holder = swapped
            if cost == before:
                break
        return best

    def _keeps_teams(self, placed: Placement, holder: Mapping[Peer, Peer]) -> bool:
        """Whether tensor-parallel partners that share a host still do; `reassigned` does not price their traffic."""
        hosts: dict[tuple[str, int, str], set[str]] = {}
        for route in placed.plan.routes:
            for segment in route.segments:
                if segment.team is not None:
                    team = route.name, segment.team, placed.cluster.device(segment.device).host
                    hosts.setdefault(team, set()).add(self.cluster.device(holder[segment.device]).host)
        return all(len(each) == 1 for each in hosts.values())

    def _fits(self, placed: Placement, role: Peer, peer: Peer) -> bool:
        planned_device = placed.cluster.device(role)
        device = self.cluster.device(peer)
        offloads = any(segment.memory != "resident" for segment in placed.plan.segments_of(role))
        can_offload = not offloads or device.below_bytes >= planned_device.below_bytes
        return device.kind == planned_device.kind and _memory(placed.plan, role) <= device.memory_bytes and can_offload

    def _refilled(self, plan: Plan) -> Plan:
        """Survivors keep their stages, and a newcomer that has the memory joins the busiest pool."""
        assert plan.prediction is not None
        holds = {peer: tuple(plan.places_of(peer)) for peer in plan.peers}
        most = max(load.memory_bytes for load in plan.prediction.loads.values())
        able = tuple(
            device.name for device in self.cluster.devices if device.name in holds or device.memory_bytes >= most
        )
        if able == plan.peers:
            return plan
        refilled = reformed(plan, Members(0, able), holds)
        holder_of = {places: peer for peer, places in holds.items()}
        loads = {
            peer: plan.prediction.loads[peer if peer in holds else holder_of[tuple(refilled.places_of(peer))]]
            for peer in able
        }
        return replace(refilled, prediction=replace(plan.prediction, loads=loads))


def _at_speed_of(cluster: Cluster, device: Device) -> Device:
    return replace(device, flops=cluster.device(device.name).flops) if device.name in cluster.peers else device


def _operators(plan: Plan, peer: Peer) -> list[tuple[str, ...]] | None:
    return [segment.ops for segment in plan.segments_of(peer)] if peer in plan.peers else None


def _memory(plan: Plan, peer: Peer) -> float:
    return plan.prediction.loads[peer].memory_bytes if plan.prediction else plan.costs.memory_of(peer)
