"""The numbers that a member of an elastic run gives to `World.regroup`.

That changes the members only from one number to the next, but they also come and go while no step is taken, and steps
may be rolled back. It is therefore given a *clock*, which may be ahead of the step.
"""

from __future__ import annotations

from collections.abc import Callable

from shoal.core.world import Members, World
from shoal.runtime.loop.history import History

POLL_S = 0.2
"""How often a member that takes no steps looks for a change."""


class RegroupClock:
    """One member's clock, which advances with the steps in its `history`."""

    def __init__(self, world: World, history: History) -> None:
        self._world = world
        self._history = history
        self._ahead = 0
        """The clock less the step."""
        self.last = 0
        """What `World.regroup` was last given."""

    @property
    def now(self) -> int:
        return self._history.done + self._ahead

    @property
    def due_step(self) -> int:
        """The step at which the world's present epoch begins."""
        return self._world.members.since - self._ahead

    def align(self) -> None:
        """The world's present epoch begins with the history's step."""
        self._ahead = max(0, self._world.members.since - self._history.done)

    def advance(self) -> None:
        """Without a step."""
        self._ahead += 1

    async def regroup(self, number: int) -> Members:
        """Enters one epoch at most, although a turn of several steps may have passed the beginning of two."""
        world = self._world
        if world.change_agreed() and (since := world.renew()) is not None:
            number = min(number, since)
        self.last = number
        return await world.regroup(number)

    async def await_change(self, stopped: Callable[[], bool]) -> bool:
        """Wait until the world has other members. False if `stopped` is true before."""
        world = self._world
        members = world.members
        while not world.change_agreed():
            if stopped():
                return False
            await world.sleep(POLL_S)
        number = max(self.last, members.since)  # through every number, so that no member skips an epoch
        while await self.regroup(number) == members:
            number += 1
        self._ahead = max(0, number - self._history.done)
        return True
