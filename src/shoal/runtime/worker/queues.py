"""How far a part of the model that learns by a loss of its own may be ahead of the next one.

It waits for no gradient, so without a bound a fast device would fill the memory of a slower one. Whoever takes a value
out of its queue says so, in a message without content; whoever hands values on makes the next one when there is room.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

from shoal.core.plan import Edge
from shoal.core.world import Peer, Tag, World, only_bytes

TAKEN = "taken"


class Queues:
    """Of all that my stages hand to other devices and get nothing back for. They last from step to step.

    A device that has stages at several places hands on all of a step whatever waits: by its schedule it may do so
    before it takes what comes back to it, and others would wait in a circle.

    Args:
        devices: of each stage.
        room: micro-batches that may wait for a device, on their way or there.
    """

    def __init__(self, world: World, devices: Sequence[Peer], room: int) -> None:
        self._world, self._devices, self._room = world, devices, room
        self._once = len(set(devices)) == len(devices)
        self._waiting: dict[tuple[str, Peer], deque[Tag]] = {}

    async def wait(self, t: int, m: int, gives: Sequence[Edge]) -> None:
        """Returns when all who read `gives` have room for those of micro-batch `m` of step `t`."""
        for edge in gives:
            for to in sorted({self._devices[k] for k in edge.targets} - {self._world.me}) if edge.local else ():
                queue = self._waiting.setdefault((edge.value, to), deque())
                while len(queue) >= self._room and (self._once or queue[0].step < t):
                    await self._world.recv(queue.popleft(), source=to)
                queue.append(Tag(TAKEN, t, (m, edge.value)))

    def take(self, t: int, m: int, edge: Edge, send: Callable[..., None]) -> None:
        """The value of `edge` has come from another device, and waits no longer. Who made it may have finished."""
        if edge.local:
            send(self._devices[edge.source], Tag(TAKEN, t, (m, edge.value)), only_bytes(0), needed=False)
