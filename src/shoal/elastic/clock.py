"""The numbers that a member of an elastic run gives to `World.regroup`.

`World.regroup` changes the members only between two consecutive numbers. Step numbers would not do, because members
also come and go while no step is taken, and steps may be rolled back. It is given a logical *clock* instead, which may
be ahead of the step.
"""

from __future__ import annotations

from collections.abc import Callable

from shoal.core.world import Members, World
from shoal.runtime.loop.history import History

POLL_S = 0.2
"""The interval at which a member that takes no steps checks for a membership change."""


class RegroupClock:
    """One member's clock, which advances with the steps in its `history`."""

    def __init__(self, world: World, history: History) -> None:
        self._world = world
        self._history = history
        self._ahead = 0
        """The number by which the clock is ahead of the step."""
        self.last = 0
        """The last number that was passed to `World.regroup`."""

    @property
    def now(self) -> int:
        return self._history.done + self._ahead

    @property
    def due_step(self) -> int:
        """The step at which the world's present epoch begins."""
        return self._world.members.since - self._ahead

    def align(self) -> None:
        """Set the clock so that the world's current epoch begins at the history's step."""
        self._ahead = max(0, self._world.members.since - self._history.done)

    def advance(self) -> None:
        """Advance the clock by one without taking a step."""
        self._ahead += 1

    async def regroup(self, number: int) -> Members:
        """Call `World.regroup` with `number`. It enters one epoch at most, although a turn of several steps may have
        passed the beginning of two."""
        world = self._world
        if world.change_agreed() and (since := world.renew()) is not None:
            number = min(number, since)
        self.last = number
        return await world.regroup(number)

    async def await_change(self, stopped: Callable[[], bool]) -> bool:
        """Wait for a membership change. Returns False if `stopped` becomes true first."""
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
