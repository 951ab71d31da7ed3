"""Who joined and left an elastic run, and when."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from shoal.utils.text import Table, clock, names, plural
from shoal.utils.trace import Event

_KINDS = "members", "peer-lost", "broken-off"


@dataclass(frozen=True, slots=True, kw_only=True)
class MembershipChange:
    """Training continued after `step` steps with other members; `members` is None if the log does not list them."""

    at: float
    step: int
    text: str
    members: int | None


def membership_changes(logs: Mapping[str, Sequence[Event]]) -> list[MembershipChange]:
    """In order of time. A change that several workers logged appears once."""
    events = sorted((e for own in logs.values() for e in own if e.kind in _KINDS), key=lambda e: e.at)
    failures, found = dict[str, str](), list[MembershipChange]()
    before: Mapping[str, Any] = {}
    interrupted: int | None = None
    for event in events:
        fields = event.fields
        if event.kind == "peer-lost":
            failures[str(fields.get("peer"))] = str(fields.get("why", ""))
        elif not isinstance(fields.get("step"), int):
            continue
        elif event.kind == "broken-off":
            interrupted = fields["step"]
        elif all(fields.get(key) == before.get(key) for key in ("step", "peers")):
            interrupted = None
        else:
            text = "; ".join(_describe(fields, before, failures, interrupted)) or "the members regrouped"
            members = len(fields["peers"]) if "peers" in fields else None
            found.append(MembershipChange(at=event.at, step=fields["step"], text=text, members=members))
            before, interrupted = fields, None
    return found


def membership_table(changes: Sequence[MembershipChange]) -> Table:
    rows = [(f"{c.step:,}", clock(c.at), "–" if c.members is None else str(c.members), c.text) for c in changes]
    return Table(("from step", "at", "members", "change"), rows)


def _describe(
    fields: Mapping[str, Any], before: Mapping[str, Any], failures: dict[str, str], interrupted: int | None
) -> Iterator[str]:
    """The parts of one change.

    Args:
        failures: member → why it was lost. Those named are removed, since they may return and leave in good order.
        interrupted: the step that a failure broke off.
    """
    came, left = ([str(peer) for peer in fields.get(key) or ()] for key in ("came", "left"))
    if came:
        yield f"{names(came)} joined"
    lost = [peer for peer in left if peer in failures] or (left if interrupted is not None else [])
    if orderly := [peer for peer in left if peer not in lost]:
        yield f"{names(orderly)} left"
    if lost:
        reason, *_ = [failures.pop(peer, "") for peer in lost]
        yield f"{names(lost)} {'was' if len(lost) == 1 else 'were'} lost" + (f" ({reason})" if reason else "")
    if interrupted is not None and interrupted > fields["step"]:
        yield f"rolled back by {plural(interrupted - fields['step'], 'step')}"
    if (again := fields.get("again", 0) - before.get("again", 0)) > 0:
        yield f"{plural(again, 'sample')} drawn again"
