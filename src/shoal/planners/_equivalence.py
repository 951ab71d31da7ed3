"""Devices, teams and pipelines of which an estimate says the same: all but the first need not be estimated."""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from functools import cache
from itertools import permutations

from shoal.planners._links import Wires
from shoal.planners._memory import Memory
from shoal.planners._protocol import Problem


class Alike:
    """Of one problem."""

    def __init__(self, problem: Problem, wires: Wires) -> None:
        self.wires = wires
        self.device = _first_of_kind(problem)
        self.team, self.names = cache(self._team), cache(self._names)
        self._teams: dict[Hashable, tuple[str, ...]] = {}

    def _team(self, team: tuple[str, ...]) -> tuple[str, ...]:
        """The first team that is as fast as this one, and has as much memory."""
        if len(team) == 1:
            return (self.device[team[0]],)
        return self._teams.setdefault(self.surroundings(team)[1], team)

    def _names(self, team: tuple[str, ...]) -> Mapping[str, str]:
        """What devices, and what is between them, are called here that have other names in the first such team."""
        first = self.team(team)
        here, there = ((*each, *self.surroundings(each)[0]) for each in (team, first))
        return dict(zip(there, here, strict=True))

    def surroundings(self, devices: Sequence[str]) -> tuple[tuple[str, ...], Hashable]:
        """What is on the ways between `devices`, by its names, and all that an estimate of these devices hangs on."""
        places: dict[str, int] = {}
        looks: list[Hashable] = [self.device[name] for name in devices]
        for pair in permutations(devices, 2):
            way = self.wires.way(*pair)
            crosses = tuple((places.setdefault(name, len(places)), rate) for name, rate in way.crosses)
            looks.append((way.latency_s, crosses))
        return tuple(places), tuple(looks)


def _first_of_kind(problem: Problem) -> dict[str, str]:
    """Device → the first one that computes as fast, and has as much memory."""
    first: dict[Hashable, str] = {}
    memory = Memory(problem.cluster, problem.overhead)
    measured = {device for _, device in problem.efficiency}
    return {
        device.name: first.setdefault(
            (
                device.flops,
                device.memory_bandwidth_bytes_per_s,
                device.kind,
                memory.room(device.name),
                device.memory_bytes,
                memory.room_below(device.name),
                device.below_bandwidth_bytes_per_s,
                device.name if device.name in measured else None,
            ),
            device.name,
        )
        for device in problem.cluster.devices
    }
