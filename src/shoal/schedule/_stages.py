"""Dependencies between stages: a chain, or any other directed acyclic graph."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Self

from shoal.core.plan import Route

After = tuple[tuple[int, ...], ...]
"""For each stage, the later stages that read its outputs."""
Teams = tuple[int | None, ...]


class Stages(tuple[str, ...]):
    """The device of each stage in topological order, with the dependencies between stages.

    Schedules and `replay` accept it in place of a sequence of devices, which stands for a chain. A schedule that
    ignores the dependencies is still correct, but holds more micro-batches than necessary if branches run in parallel.

    Attributes:
        after: for each stage, the stages that read its outputs.
        returning: those of `after` whose gradients it waits for.
        teams: equal numbers mark the pieces of one tensor-parallel stage; None marks an ordinary stage.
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
        """The stages of the segments of `route`."""
        segments = route.segments
        teams = tuple(segment.team for segment in segments)
        return cls((segment.device for segment in segments), route.after, route.returning, teams)

    def alone(self, stage: int) -> tuple[str, int | None]:
        """A key that is equal for adjacent stages which can be merged, because no other device waits between them."""
        return self[stage], None if self.teams[stage] is None else stage

    @classmethod
    def of(cls, devices: Sequence[str]) -> Stages:
        return devices if isinstance(devices, Stages) else cls(devices)


def chain(stages: int) -> After:
    """Each stage is read by the next one."""
    return tuple((stage + 1,) if stage + 1 < stages else () for stage in range(stages))


@dataclass(frozen=True, slots=True)
class Waits:
    """The transitive reduction of a stage graph.

    Args:
        after, before: each stage's direct successors and predecessors.
        behind: the number of stages on the longest path from each stage to the end, excluding itself.
    """

    after: After
    before: After
    behind: tuple[int, ...]


@lru_cache(4096)
def waits(after: After) -> Waits:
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
    """`Waits.behind` along returning gradients: each stage may have this many micro-batches in flight, plus one.

    A tensor-parallel stage counts as one stage and gets one more, to overlap compute with communication.
    """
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
    """For each stage, the stages that it reads."""
    return tuple(tuple(k for k, later in enumerate(after) if stage in later) for stage in range(len(after)))
