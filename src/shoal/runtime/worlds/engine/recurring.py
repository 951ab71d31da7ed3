"""All-reduces that recur in every step, issued to Gloo in a fixed order without asking a leader each time."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial

from torch import Tensor

from shoal.core.world import Key
from shoal.transport.engines import Group, Work
from shoal.transport.lane import Job, Lane


class RecurringOrder:
    """A fixed order for all-reduces that recur in every step. Whichever is ready first, each peer issues them by round
    and then by position in `order`, so only the first occurrence of each needs the leader.

    They have a process group of their own, so other collectives cannot disturb the order.

    Args:
        name: unique to this order, and the same on all peers of the group.
        order: the parts of their tags.
    """

    def __init__(self, name: str, order: Sequence[Key]) -> None:
        self.name = name
        self._places = {part: place for place, part in enumerate(order)}
        self.lane = Lane("collectives")  # only waits: the engine runs several collectives at a time
        self._rounds = dict.fromkeys(order, 0)
        self._came: dict[int, tuple[Tensor, asyncio.Future[Job[None]]]] = {}
        self._turn = 0
        self._group: Group | None = None

    def bring(self, part: Key, x: Tensor) -> asyncio.Future[Job[None]]:
        """Queue `x` as the next all-reduce of `part`. The future resolves to its job once it is issued."""
        number = self._rounds[part] * len(self._places) + self._places[part]
        self._rounds[part] += 1
        issued: asyncio.Future[Job[None]] = asyncio.get_running_loop().create_future()
        self._came[number] = x, issued
        self._issue()
        return issued

    def open(self, group: Group) -> None:
        """Start issuing on the connected `group`."""
        self._group = group
        self._issue()

    def close(self) -> None:
        """Release the process group."""
        self._group = None

    def _issue(self) -> None:
        while self._group is not None and self._turn in self._came:
            x, issued = self._came.pop(self._turn)
            self._turn += 1
            flat = x.detach().contiguous()
            works = [self._group.allreduce([flat])] if x.numel() else []
            issued.set_result(self.lane.job(partial(_finish, works, flat, x)))


def _finish(works: list[Work], flat: Tensor, x: Tensor) -> None:
    """Wait for the work, if any, and drop it: an error's traceback would keep the engine's connections alive."""
    if works:
        works.pop().wait()
    if flat.data_ptr() != x.data_ptr():
        x.detach().copy_(flat)
