"""Bounds how far a stage with a local loss may run ahead of the next stage.

Such a stage waits for no gradient, so without a bound a fast device would fill the memory of a slower one. The receiver
acknowledges each activation with an empty message, and the sender computes the next only when the queue has space.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

from shoal.core.plan import Edge
from shoal.core.world import Peer, Tag, World, only_bytes

TAKEN = "taken"


class Queues:
    """The queues of outgoing activations that get no gradient. They persist across steps.

    A device with stages at several positions sends all activations of the current step regardless of the bound. Its
    schedule may send them before it receives anything, so waiting could deadlock.

    Args:
        devices: the device of each stage.
        room: the number of micro-batches that may be in transit to a device or queued there.
    """

    def __init__(self, world: World, devices: Sequence[Peer], room: int) -> None:
        self._world, self._devices, self._room = world, devices, room
        self._once = len(set(devices)) == len(devices)
        self._waiting: dict[tuple[str, Peer], deque[Tag]] = {}

    async def wait(self, t: int, m: int, gives: Sequence[Edge]) -> None:
        """Wait until all readers of `gives` have space for micro-batch `m` of step `t`."""
        for edge in gives:
            for to in sorted({self._devices[k] for k in edge.targets} - {self._world.me}) if edge.local else ():
                queue = self._waiting.setdefault((edge.value, to), deque())
                while len(queue) >= self._room and (self._once or queue[0].step < t):
                    await self._world.recv(queue.popleft(), source=to)
                queue.append(Tag(TAKEN, t, (m, edge.value)))

    def take(self, t: int, m: int, edge: Edge, send: Callable[..., None]) -> None:
        """Acknowledge a received activation. Its sender may already have finished."""
        if edge.local:
            send(self._devices[edge.source], Tag(TAKEN, t, (m, edge.value)), only_bytes(0), needed=False)
