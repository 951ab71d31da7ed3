"""The state of the local search: pipeline replicas with their devices, cuts and batch shares."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import pairwise

from shoal.planners._protocol import Draft, Stage
from shoal.planners.costs.tensor_parallel import Team

Group = tuple[Team, ...]
"""The tensor-parallel group of each stage of a pipeline; usually single devices."""


@dataclass(frozen=True, slots=True)
class Pipe:
    """A pipeline replica with `share` samples per step, in which ``teams[n]`` computes ``cuts[n]:cuts[n + 1]``."""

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
"""Returns a neighbouring state, or None if it does not apply."""


def alone(devices: tuple[str, ...] | list[str]) -> Group:
    """One stage per device, without tensor parallelism."""
    return tuple((name,) for name in devices)
