"""Decides what each member of an elastic run does in a membership epoch, as a pure function of the members' reports.

One member calls `decide` and sends the result to the others. ``shoal worth`` calls it with predicted reports.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Any

from shoal.core.world import Peer
from shoal.data.block_leases import BlockOrder
from shoal.elastic.reports import Reports, have_assembled, min_members, staying
from shoal.job import Job
from shoal.runtime.hooks.federation import members_needed
from shoal.utils.text import names


class Role(StrEnum):
    """A member's job in an epoch."""

    WORKER = "worker"
    """It computes samples."""
    SPARE = "spare"
    """It applies the workers' updates, and so holds the current model."""
    RESERVE = "reserve"
    """It keeps copies of the checkpoints, so that it can take a stage over."""
    CATCHING_UP = "catching up"
    """It receives the model while the others train."""
    STANDBY = "standby"
    """It gets only the workers' progress, and nobody waits for it."""

    @property
    def takes_steps(self) -> bool:
        return self in (Role.WORKER, Role.SPARE)


@dataclass(frozen=True, kw_only=True)
class Decision[OrderT]:
    """The members' roles and plan for one epoch.

    Args:
        roles: of all members, in their order.
        order: the plan and the moves that lead to it, in the terms of the run's layout; None if there is none.
        step: the steps that are done when the epoch begins.
        is_complete: no step is left.
        leaving: the members that leave once the others have their state.
        ended_by: the host, if it ends the run for all members.
        reason: for the user, why the roles and the plan are what they are; empty if that is plain.
        lacking: why the members cannot train; empty if they can.
    """

    roles: Mapping[Peer, Role]
    order: OrderT | None = None
    step: int = 0
    is_complete: bool = False
    leaving: tuple[Peer, ...] = ()
    ended_by: Peer = ""
    reason: str = ""
    lacking: str = ""

    def with_role(self, role: Role) -> tuple[Peer, ...]:
        return tuple(peer for peer, own in self.roles.items() if own is role)

    @property
    def active(self) -> tuple[Peer, ...]:
        """The members that take steps. The others are hidden from them, and follow the first one's notices."""
        return tuple(peer for peer, role in self.roles.items() if role.takes_steps)

    @property
    def followers(self) -> tuple[Peer, ...]:
        return tuple(peer for peer, role in self.roles.items() if not role.takes_steps)


class LayoutRules[HeldT, OrderT](ABC):
    """The decision logic of a layout. It has no `World`, and its answers depend only on its arguments.

    Args:
        shared_code: as in `RunOptions`.
    """

    block_order: BlockOrder | None = None
    """The order of the data blocks; None unless the members exchange the shards of a corpus."""

    def __init__(self, job: Job, shared_code: Sequence[str] = ()) -> None:
        self.job = job
        self.shared_code = shared_code

    @abstractmethod
    def choose(self, reports: Reports[HeldT], previous: Decision[OrderT] | None) -> Decision[OrderT]:
        """The decision that is predicted to finish the run soonest, with a role for each member that has reported."""

    @abstractmethod
    def outline(self, order: OrderT) -> object:
        """The aspects of `order` that a user would notice. A decision with the same roles and outline as the last is
        not announced."""

    @abstractmethod
    def missing_shards(self, reports: Reports[HeldT], decision: Decision[OrderT], order: BlockOrder) -> str:
        """Why the workers of `decision` cannot take its first step with the members' shards; empty if they can."""

    def decider(self, reports: Reports[HeldT]) -> Peer:
        """The member that decides: one that knows the latest decision."""
        return max(reports, key=lambda peer: reports[peer].progress.known_epoch)


def decide[HeldT, OrderT](
    reports: Reports[HeldT],
    previous: Decision[OrderT] | None,
    rules: LayoutRules[HeldT, OrderT],
    bypassed: Collection[Peer] = (),
) -> Decision[OrderT]:
    """The decision for an epoch.

    Args:
        previous: the last one that was carried out.
        bypassed: further members, whose links are too slow for a report.
    """
    host = next((peer for peer, report in reports.items() if report.wishes.is_host and report.wishes.ends), "")
    decision = rules.choose(_with_departures(reports, is_ended=bool(host)), previous)
    if not decision.is_complete:
        decision = replace(decision, ended_by=host)
    if lacking := _missing_code(reports, rules.shared_code) or _missing_sites(reports, rules.job, decision.step):
        decision = replace(decision, lacking=lacking)
    if rules.block_order is not None and decision.order is not None and not (decision.lacking or decision.is_complete):
        decision = replace(decision, lacking=rules.missing_shards(reports, decision, rules.block_order))
    if not bypassed:
        return decision
    roles = {**decision.roles, **dict.fromkeys(bypassed, Role.STANDBY)}
    reason = "; ".join(filter(None, [decision.reason, bypass_reason(bypassed)]))
    return replace(decision, roles=dict(sorted(roles.items())), reason=reason)


def _with_departures[HeldT](reports: Reports[HeldT], *, is_ended: bool) -> Reports[HeldT]:
    """`reports`, with further members marked as leaving: all of them if the host ends the run, and those that do not
    serve once a member has brought a kept result."""
    is_kept = any(report.progress.is_kept for report in reports.values())
    return {
        peer: replace(report, wishes=replace(report.wishes, leaving=True))
        if is_ended or (is_kept and not report.wishes.serves)
        else report
        for peer, report in reports.items()
    }


def bypass_reason(peers: Collection[Peer]) -> str:
    return f"no samples for {names(peers)}, whose link has stalled; training goes on while it recovers"


def _missing_code(reports: Reports[Any], code: Sequence[str]) -> str:
    """Why the run cannot train if no member that stays runs its shared `code`; otherwise empty."""
    present = staying(reports)
    if not code or not present or any(reports[peer].wishes.runs_shared_code for peer in present):
        return ""
    flags = " ".join(f"--allow {name}" for name in code)
    return f"none of those present runs {', '.join(code)}; if you have that code, join again with {flags}"


def _missing_sites(reports: Reports[Any], job: Job, step: int) -> str:
    """Why a run with private data has too few members."""
    needed = members_needed(job, step, min_members=min_members(reports), assembled=have_assembled(reports))
    if len(reports) >= needed:
        return ""
    known = {peer for report in reports.values() for peer in report.progress.attendance.members}
    return with_absent(f"{len(reports)} of {needed} are in the run", known - reports.keys())


def with_absent(lacking: str, absent: Collection[Peer]) -> str:
    """`Decision.lacking`, with the members whose return would help."""
    return f"{lacking}; absent: {names(sorted(absent))}" if absent else lacking
