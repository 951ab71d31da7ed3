"""One order for routes that share devices, and are all cut alike.

The micro-batches of all routes are numbered together, each route's turn coming as often as it has some. A schedule
orders them as if devices that share a stage were one, and each of these does its own of that. Since that order can be
carried out by fewer devices, it can by these.
"""

from __future__ import annotations

from collections.abc import Sequence

from shoal.schedule._protocol import Action, Schedule
from shoal.schedule._stages import Stages

Turns = tuple[tuple[int, int], ...]
"""For each micro-batch of a step its route, and its number there."""


def in_turns(counts: Sequence[int]) -> Turns:
    """For routes that have so many micro-batches, each at even distances."""
    every = [(route, k) for route, count in enumerate(counts) for k in range(count)]
    return tuple(sorted(every, key=lambda one: ((2 * one[1] + 1) / counts[one[0]], one[0])))


def shared_orders(schedule: Schedule, routes: Sequence[Stages], turns: Turns) -> dict[str, list[Action]]:
    """Device → what it does in a step."""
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
