"""Equivalent devices, tensor-parallel groups and pipelines, of which only one needs to be estimated."""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from functools import cache
from itertools import permutations

from shoal.planners._protocol import Problem
from shoal.planners.costs.links import LinkCosts
from shoal.planners.memory.memory_limits import Memory


class Alike:
    """Maps devices and tensor-parallel groups to a representative of their equivalence class."""

    def __init__(self, problem: Problem, wires: LinkCosts) -> None:
        self.wires = wires
        self.device = _first_of_kind(problem)
        self.team, self.names = cache(self._team), cache(self._names)
        self._teams: dict[Hashable, tuple[str, ...]] = {}

    def _team(self, team: tuple[str, ...]) -> tuple[str, ...]:
        """The first group seen with the same speed, memory and links."""
        if len(team) == 1:
            return (self.device[team[0]],)
        return self._teams.setdefault(self.surroundings(team)[1], team)

    def _names(self, team: tuple[str, ...]) -> Mapping[str, str]:
        """Device and link names in the representative group → their names in `team`."""
        first = self.team(team)
        here, there = ((*each, *self.surroundings(each)[0]) for each in (team, first))
        return dict(zip(there, here, strict=True))

    def surroundings(self, devices: Sequence[str]) -> tuple[tuple[str, ...], Hashable]:
        """Names of the resources between `devices`, and a key of everything that their estimate depends on."""
        places: dict[str, int] = {}
        looks: list[Hashable] = [self.device[name] for name in devices]
        for pair in permutations(devices, 2):
            way = self.wires.way(*pair)
            crosses = tuple((places.setdefault(name, len(places)), rate) for name, rate in way.crosses)
            looks.append((way.latency_s, crosses))
        return tuple(places), tuple(looks)


def _first_of_kind(problem: Problem) -> dict[str, str]:
    """Device → the first device with the same speed and memory."""
    first: dict[Hashable, str] = {}
    memory = Memory(problem.cluster, problem.overhead)
    measured = {device for _, device in problem.efficiency}
    return {
        device.name: first.setdefault(
            (
                device.flops,
                device.memory_bandwidth_bytes_per_s,
                device.pass_time_s,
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
