"""One schedule for pipeline replicas that have the same cuts and share devices.

The micro-batches of all replicas are interleaved and numbered together. They are scheduled as if the devices that share
a stage were one, and each device runs its own part of that order. An order that is free of deadlock on the merged
devices stays so on the separate ones.
"""

from __future__ import annotations

from collections.abc import Sequence

from shoal.schedule._protocol import Action, Schedule
from shoal.schedule._stages import Stages

Turns = tuple[tuple[int, int], ...]
"""(replica, index within that replica) for each micro-batch of a step."""


def in_turns(counts: Sequence[int]) -> Turns:
    """Interleave the micro-batches of replicas that have `counts` of them, spacing each replica's evenly."""
    every = [(route, k) for route, count in enumerate(counts) for k in range(count)]
    return tuple(sorted(every, key=lambda one: ((2 * one[1] + 1) / counts[one[0]], one[0])))


def shared_orders(schedule: Schedule, routes: Sequence[Stages], turns: Turns) -> dict[str, list[Action]]:
    """Device → its actions in one step."""
    one = {device: device for route in routes for device in route}
    for pool in zip(*routes, strict=True):
        joined = {one[device] for device in pool}
        one = {device: one[pool[0]] if name in joined else name for device, name in one.items()}
    first = routes[0]
    together = Stages((one[device] for device in first), first.after, first.returning, first.teams)
    found: dict[str, list[Action]] = {device: [] for device in one}
    for actions in schedule(together, len(turns)).values():
        for action in actions:
            found[routes[turns[action.microbatch][0]][action.stage]].append(action)
    return found
