"""How the members of a pool get their next plan: one of them chooses it and sends it to the others."""

from __future__ import annotations

import gc
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import Any

from shoal.core.decisions import LONG_WAIT_S, checked, read, to_payload, validated
from shoal.core.plan import Plan
from shoal.core.world import Peer, Tag, Work, World
from shoal.errors import BadMessage
from shoal.job import Job
from shoal.planners._problem import has_flag
from shoal.runtime.elastic.stages.placement import ANY, Chooser, Placement, parameters_of
from shoal.runtime.elastic.stages.pool_messages import Order, Status
from shoal.runtime.elastic.stages.resharding import State
from shoal.runtime.elastic.stages.stage_speeds import StageSpeeds


class PoolPlanner:
    """One member's part in planning.

    Args:
        before_planning: as for `Chooser`.
        estimated: as for `StageSpeeds`.
    """

    def __init__(self, world: World, job: Job, before_planning: Callable[[], None], *, estimated: bool) -> None:
        self._world = world
        self._job = job
        self._chooser = Chooser(job, before_planning)
        self.speeds = StageSpeeds(estimated=estimated, adapts=has_flag(job, "adapts"))
        self._move_s = 0.0  # the longest of all members

    def with_agreed_speeds(self, reports: Mapping[Peer, Status]) -> dict[Peer, Status]:
        """The members' `reports` at a membership change, with the speeds to plan for."""
        self._move_s = max(status.move_s for status in reports.values())
        machines = {peer: status.machine for peer, status in reports.items()}
        machines = self.speeds.agree(machines, reports[_planning_member(reports, None)].speeds)
        return {peer: replace(status, machine=machines[peer]) for peer, status in reports.items()}

    def time_stages(self, progress: Mapping[str, Any]) -> None:
        """Ask for a new epoch if the times in a progress report call for other cuts. All stages see the same times."""
        step = progress["step"]
        computing_s = progress.get("computing_s", {})
        if self.speeds.corrects(step, computing_s, steps_left=self._job.run.steps - step, move_s=self._move_s):
            self._world.renew()

    async def order(
        self, reports: Mapping[Peer, Status], state: State | None, current: Placement | None, names: Sequence[str]
    ) -> Order:
        """The next plan, or why there is none.

        Args:
            names: the parameters of `Status.missing`.
        """
        world = self._world
        step = 0 if state is None else state.step
        if any(status.leaving for status in reports.values()):
            return Order()
        if step < (confirmed := max(status.confirmed for status in reports.values())):
            return Order(why=f"no member has all of the checkpoint of step {confirmed}")
        planner = _planning_member(reports, state)
        if world.me != planner:
            payload = read(await world.recv(self._tag, source=planner, within=LONG_WAIT_S), {})
            return validated(planner, self._tag, Order, payload)
        choose = partial(self._choose, reports, current, names, self._job.run.steps - step)
        order = await world.run(choose, Work("plan", slow=True))
        for peer in world.peers:
            if peer != world.me:
                await world.send(peer, self._tag, to_payload(asdict(order)))
        return order

    def plan_of(self, order: Order, reports: Mapping[Peer, Status], state: State | None) -> Plan:
        """Parse and validate the plan of `order`."""
        planner = _planning_member(reports, state)
        plan = checked(planner, self._tag, partial(Plan.from_json, order.plan))
        if not {*plan.peers} <= {*self._world.peers}:
            raise BadMessage(planner, 0 if state is None else state.step, "plan: it is for other members")
        return plan

    @property
    def _tag(self) -> Tag:
        return Tag("pool-order", part=(self._world.members.epoch,))

    def _choose(
        self, reports: Mapping[Peer, Status], current: Placement | None, names: Sequence[str], steps: int
    ) -> Order:
        def missing(peer: Peer, parameters: Collection[str]) -> float:
            sizes = zip(names, reports[peer].missing, strict=False)
            return sum(nbytes for name, nbytes in sizes if name in parameters or ANY in parameters)

        machines = {peer: status.machine for peer, status in reports.items()}
        choice = self._chooser.choose(machines, current, steps=steps, move_s=self._move_s, missing=missing)
        if self._job.model.pretrained:
            gc.collect()  # the planner's skeleton of the model
        upcoming = choice.upcoming and {p: tuple(parameters_of(choice.upcoming, p)) for p in choice.upcoming.peers}
        return Order(plan="" if choice.plan is None else choice.plan.to_json(), why=choice.why, upcoming=upcoming)


def _planning_member(reports: Mapping[Peer, Status], state: State | None) -> Peer:
    """The member that makes the next plan: preferably one that knows the last."""
    holders = () if state is None else state.holders
    return max(reports, key=lambda peer: (reports[peer].knows_plan, peer in holders, reports[peer].epoch))
