"""What the search changes: pipelines, each a row of teams with cuts between them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import pairwise

from shoal.planners._protocol import Draft, Stage
from shoal.planners._tensor_parallel import Team

Group = tuple[Team, ...]
"""The teams of one pipeline, in order; mostly each is a single device."""


@dataclass(frozen=True, slots=True)
class Pipe:
    """A route: `share` samples a step; team n computes the layers from ``cuts[n]`` up to ``cuts[n + 1]``."""

    share: int
    teams: Group
    cuts: tuple[int, ...]

    @property
    def stages(self) -> tuple[Stage, ...]:
        bounds = zip(self.teams, pairwise(self.cuts), strict=True)
        return tuple(Stage(team[0], tuple(range(i, j)), team[1:]) for team, (i, j) in bounds)

    @property
    def devices(self) -> tuple[str, ...]:
        return tuple(name for team in self.teams for name in team)


@dataclass(frozen=True, slots=True)
class State:
    pipes: tuple[Pipe, ...]
    micro: int

    @property
    def draft(self) -> Draft:
        return Draft(routes=tuple((pipe.share, pipe.stages) for pipe in self.pipes), micro=self.micro)

    def using(self, n: int, pipe: Pipe) -> State:
        return replace(self, pipes=(*self.pipes[:n], pipe, *self.pipes[n + 1 :]))


Move = Callable[[State], State | None]
"""A change; None if it makes no sense for a state."""


def alone(devices: tuple[str, ...] | list[str]) -> Group:
    """Each device as a team of its own."""
    return tuple((name,) for name in devices)
