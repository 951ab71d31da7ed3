"""Which stages wait for which: a chain, or any other graph without circles."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Self

from shoal.core.plan import Route

After = tuple[tuple[int, ...], ...]
"""For each stage the later ones that read what it makes of a micro-batch."""
Teams = tuple[int | None, ...]


class Stages(tuple[str, ...]):
    """The device of each stage, in topological order, and what comes `after` it; of these it waits for the gradients of
    `returning`. Stages with the same number in `teams` are parts of one that several devices compute together; None: it
    is a whole one.

    Schedules and `replay` take it where they take devices. Devices alone are a chain: each stage is read by the next.
    A schedule that looks at the devices alone is right for every graph, and holds more micro-batches than it must where
    stages work side by side.
    """

    after: After
    returning: After
    teams: Teams

    def __new__(
        cls,
        devices: Iterable[str],
        after: After | None = None,
        returning: After | None = None,
        teams: Teams | None = None,
    ) -> Self:
        made = super().__new__(cls, devices)
        made.after = chain(len(made)) if after is None else after
        made.returning = made.after if returning is None else returning
        made.teams = (None,) * len(made) if teams is None else teams
        return made

    @classmethod
    def of_route(cls, route: Route) -> Self:
        """Its segments."""
        segments = route.segments
        teams = tuple(segment.team for segment in segments)
        return cls((segment.device for segment in segments), route.after, route.returning, teams)

    def alone(self, stage: int) -> tuple[str, int | None]:
        """Neighbours for which this is the same can be done as one: nobody else waits for what is between them."""
        return self[stage], None if self.teams[stage] is None else stage

    @classmethod
    def of(cls, devices: Sequence[str]) -> Stages:
        return devices if isinstance(devices, Stages) else cls(devices)


def chain(stages: int) -> After:
    """Each stage is read by the next one."""
    return tuple((stage + 1,) if stage + 1 < stages else () for stage in range(stages))


@dataclass(frozen=True, slots=True)
class Waits:
    """Args:
    after: of each stage, without those that wait for another one of them.
    before: of each stage those that it reads, likewise.
    behind: how many stages a micro-batch passes after each one until the end, on the longest way.
    """

    after: After
    before: After
    behind: tuple[int, ...]


@lru_cache(4096)
def waits(after: After) -> Waits:
    """What follows from `after`."""
    behind, reached = [0] * len(after), [frozenset[int]()] * len(after)
    direct: list[tuple[int, ...]] = [()] * len(after)
    for stage in range(len(after) - 1, -1, -1):
        later = after[stage]
        passed = frozenset[int]().union(*(reached[k] for k in later))
        direct[stage] = tuple(k for k in later if k not in passed)
        reached[stage] = passed.union(later)
        behind[stage] = max((behind[k] + 1 for k in later), default=0)
    return Waits(tuple(direct), inverse(direct), tuple(behind))


def behind(stages: Stages) -> tuple[int, ...]:
    """As `Waits.behind`, for the gradients that come back: so many micro-batches more than one may be in flight at a
    stage. A team's stage counts as one; there it is one more, so that there is something to do while parts travel."""
    if not any(team is not None for team in stages.teams):
        return waits(stages.returning).behind
    whole = [(n, None) if team is None else (-1, team) for n, team in enumerate(stages.teams)]
    place = {each: k for k, each in enumerate(dict.fromkeys(whole))}
    later: list[set[int]] = [set() for _ in place]
    for one, readers in zip(whole, stages.returning, strict=True):
        later[place[one]].update({place[whole[k]] for k in readers} - {place[one]})
    found = waits(tuple(tuple(sorted(each)) for each in later)).behind
    return tuple(found[place[one]] + (one[1] is not None) for one in whole)


def inverse(after: Sequence[Sequence[int]]) -> After:
    """For each stage those that it reads."""
    return tuple(tuple(k for k, later in enumerate(after) if stage in later) for stage in range(len(after)))
