"""The messages with which the members of an elastic run begin an epoch: their reports, and then the decision.

All members get all reports. A second round follows only if links had to be measured, or the layout needs more of the
members' histories. The member that decides logs the reports, so that its decision can be reproduced.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from shoal.core.decisions import all_gather, as_object, pack_object, unpack_object, validated, with_retries
from shoal.core.world import Payload, Peer, Tag, Work, World
from shoal.elastic.decision import Decision, decide
from shoal.elastic.layout import ElasticLayout, MemberContext
from shoal.elastic.reports import MemberReport, Reports, problem_with
from shoal.elastic.views import without_bypassed
from shoal.errors import BadMessage, PeerError
from shoal.runtime.step.setup import Parts

REPORT = "report"
DECISION = "decision"
ENDING = "ending"
ROLES = "roles"
"""The kind of the event that records a decision."""
DECIDING = Work("plan", slow=True)


def digest(decision: Decision[Any] | None) -> str:
    """A short digest that identifies `decision` in the log."""
    return "" if decision is None else hashlib.sha256(json.dumps(as_object(decision)).encode()).hexdigest()[:12]


def has_begun(world: World) -> bool:
    """Whether another member has sent its report for the world's present epoch."""
    return any(message.tag.part[:1] == (world.members.epoch,) for message in world.inbox(REPORT))


class EpochMeeting[HeldT, OrderT]:
    """One member's part in the meeting that begins the world's present epoch.

    Args:
        last: as for `ElasticLayout`.
    """

    def __init__(self, member: MemberContext, layout: ElasticLayout[HeldT, OrderT], last: Parts | None) -> None:
        self._links = member.monitor.links
        self._layout = layout
        self._last = last
        self._members = member.world.members
        self._world = without_bypassed(layout.meeting_world)

    async def reports(self, own: MemberReport[HeldT]) -> Reports[HeldT]:
        """All members' reports, masked where suspect, with their links measured."""
        return self._layout.mask_suspect_reports(await self._complete_reports(own))

    async def _complete_reports(self, own: MemberReport[HeldT]) -> Reports[HeldT]:
        layout = self._layout
        began = self._world.now()
        reports = self._checked(await self._exchange(own, 0))
        has_measured = await self._links.measure(reports)
        addendum = layout.addendum(reports)
        if not has_measured and addendum is None:
            return reports
        held = layout.held_type() if addendum is None else addendum
        addenda = await self._exchange(MemberReport(held=held, links=self._links.latest()), 1)
        self._links.measured(began)
        if addendum is not None:
            reports = layout.completed(reports, addenda)
        return self._checked({peer: replace(report, links=addenda[peer].links) for peer, report in reports.items()})

    async def decision(
        self, reports: Reports[HeldT], previous: Decision[OrderT] | None, decider: Peer
    ) -> Decision[OrderT]:
        world = self._world
        tag = Tag(DECISION, self._members.since, (self._members.epoch,))
        if world.me != decider:
            receive = partial(world.recv, tag, source=decider, within=self._layout.meeting_deadline_s)
            return self._read(decider, tag, unpack_object(world, await with_retries(receive, len(reports) - 2)))
        decision = await self._decide(reports, previous)
        body = pack_object(world, as_object(decision))
        for peer in world.peers:
            if peer != world.me:
                await world.send(peer, tag, body)
        return decision

    async def confirm_ending(self, host: Peer) -> None:
        """Stay until `host` knows that all have the decision to end the run. A member that left earlier would end the
        epoch for those that still lack it, and they would train on.

        Raises:
            PeerError: on the host, if a member may lack the decision.
        """
        world = self._world
        tag = Tag(ENDING, self._members.since, (self._members.epoch,))
        receive = partial(world.recv, tag, within=self._layout.meeting_deadline_s)
        others = [peer for peer in world.peers if peer != host]
        if world.me != host:
            with suppress(PeerError):
                await world.send(host, tag, Payload((), 0))
                await receive(source=host)
            return
        for peer in others:
            await receive(source=peer)
        with suppress(PeerError):
            for peer in others:
                await world.send(peer, tag, Payload((), 0))

    async def _decide(self, reports: Reports[HeldT], previous: Decision[OrderT] | None) -> Decision[OrderT]:
        rules = self._layout.rules
        bypassed = self._members.bypassed
        choose: Callable[[], Decision[OrderT]] = partial(decide, reports, previous, rules, bypassed)
        decision = await self._world.run(choose, DECIDING, timing=None if self._world.numeric else choose())
        self._world.event(
            ROLES,
            step=decision.step,
            roles={peer: role.value for peer, role in decision.roles.items()},
            reason=decision.lacking or decision.reason,
            digest=digest(decision),
            previous=digest(previous),
            reports={peer: as_object(report) for peer, report in reports.items()},
            bypassed=list(bypassed),
        )
        return decision

    def _read(self, decider: Peer, tag: Tag, raw: object) -> Decision[OrderT]:
        decision = validated(decider, tag, Decision[self._layout.order_type], raw)
        if tuple(decision.roles) != self._members.peers or (decision.order is None and decision.active):
            raise BadMessage(decider, tag.step, f"{DECISION}: it is for other members")
        return decision

    async def _exchange(self, own: MemberReport[HeldT], turn: int) -> Reports[HeldT]:
        layout = self._layout
        tag = Tag(REPORT, self._members.since, (self._members.epoch, turn))
        kind = MemberReport[layout.held_type]
        return await all_gather(self._world, tag, own, kind=kind, within=layout.meeting_deadline_s)

    def _checked(self, reports: Reports[HeldT]) -> Reports[HeldT]:
        for peer, report in reports.items():
            others = [other for other in self._members.peers if other != peer]
            if problem := problem_with(report, others) or self._layout.problem_with(self._last, report):
                raise BadMessage(peer, self._members.since, f"{REPORT}: {problem}")
        return reports
