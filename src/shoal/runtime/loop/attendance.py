"""Who has taken part in an elastic run, and who has its result. Members store this with their checkpoints, and merge
their records whenever they meet."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

from pydantic import TypeAdapter, ValidationError

from shoal.core.world import Peer

KEY = "attendance"
"""In the metadata of a shard or a checkpoint."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Furthest:
    """The furthest step that a member has heard of.

    Args:
        generation: the number of the run's returns to a checkpoint. Steps of an earlier generation do not count.
        holders: the members that have the model after that step.
        is_given_up: members have gone on from an earlier step, so nobody waits for this one any more.
    """

    generation: int = 0
    step: int = 0
    holders: tuple[Peer, ...] = ()
    is_given_up: bool = False

    def __or__(self, other: Furthest) -> Furthest:
        """The later of two records."""
        if (self.generation, self.step) != (other.generation, other.step):
            return max(self, other, key=lambda each: (each.generation, each.step))
        holders = tuple(sorted({*self.holders, *other.holders}))
        return replace(self, holders=holders, is_given_up=self.is_given_up or other.is_given_up)


@dataclass(slots=True, kw_only=True)
class Attendance:
    """One member's record.

    Args:
        rounds: in a run with private data, the rounds that have changed the global model.
        members: everybody who has been in the run → the number of those rounds that had its update.
        departed: those of them that are known to have stopped, unlike those that were lost or left behind.
        complete: the members that have the model after `complete_at` steps, when the run finished.
        hosts: the workers of the machine that has begun the run, whose user wants its result.
        work: member → its FLOPs in the first `work_to` steps of this member's model.
    """

    rounds: int = 0
    members: dict[Peer, int] = field(default_factory=dict[Peer, int])
    departed: tuple[Peer, ...] = ()
    complete: tuple[Peer, ...] = ()
    complete_at: int = -1
    hosts: tuple[Peer, ...] = ()
    work: dict[Peer, float] = field(default_factory=dict[Peer, float])
    work_to: int = 0
    furthest: Furthest = Furthest()

    def add_members(self, peers: Iterable[Peer]) -> None:
        self.members = dict.fromkeys(peers, 0) | self.members

    def add_departures(self, peers: Iterable[Peer], *, returned: Iterable[Peer] = ()) -> None:
        self.departed = tuple(sorted({*self.departed, *peers} - {*returned}))

    def add_round(self, contributors: Iterable[Peer]) -> None:
        self.rounds += 1
        for peer in contributors:
            self.members[peer] = self.members.get(peer, 0) + 1

    def add_results(self, step: int, saved: Iterable[Peer], unsaved: Iterable[Peer] = ()) -> None:
        """The run has finished after `step` steps, and these members have or lack its last checkpoint."""
        earlier = self.complete if step == self.complete_at else ()
        self.complete = tuple(sorted({*earlier, *saved} - {*unsaved}))
        self.complete_at = step

    def add_work(self, step: int, flops: Mapping[Peer, float]) -> None:
        """The members have computed `flops` since their last report. Steps that are repeated count once."""
        if step > self.work_to:
            self.work_to = step
            for peer, amount in flops.items():
                self.work[peer] = self.work.get(peer, 0.0) + amount

    def add_furthest(self, furthest: Furthest) -> None:
        self.furthest |= furthest

    def go_back(self, step: int, generation: int) -> None:
        """The run has returned to the checkpoint of `step`, in its return number `generation`."""
        self.furthest |= Furthest(generation=generation, step=step)

    def adopt_work(self, other: Attendance) -> None:
        """The model of the member with the record `other` replaces this one's."""
        self.work = dict(other.work)
        self.work_to = other.work_to

    def holders(self, step: int) -> frozenset[Peer]:
        """The members that are known to have this member's model, if it has finished the run after `step` steps."""
        return frozenset(self.complete if step == self.complete_at else ())

    def is_owed(self, step: int) -> bool:
        """Whether the run has finished after `step` steps, and the host is not known to have its model."""
        return step == self.complete_at and bool(self.hosts) and {*self.hosts}.isdisjoint(self.complete)

    def missing(self, step: int) -> tuple[Peer, ...]:
        """The members that are not known to have the model, if the run has finished after `step` steps."""
        return tuple(sorted(self.members.keys() - {*self.complete})) if step == self.complete_at else ()

    def merge(self, other: Attendance) -> None:
        """A member that was away has lower counts than those who stayed."""
        self.rounds = max(self.rounds, other.rounds)
        self.hosts = self.hosts or other.hosts
        self.furthest |= other.furthest
        self.add_departures(other.departed)
        if other.work_to > self.work_to:
            self.adopt_work(other)
        for peer, rounds in other.members.items():
            self.members[peer] = max(rounds, self.members.get(peer, 0))
        if other.complete_at >= self.complete_at:
            self.add_results(other.complete_at, other.complete)

    def restore(self, meta: Mapping[str, Any]) -> None:
        """Merge the record in `meta`, if it has one."""
        with suppress(ValidationError):
            self.merge(_ATTENDANCE.validate_python(meta.get(KEY, {})))


_ATTENDANCE = TypeAdapter(Attendance)
