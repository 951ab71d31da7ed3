"""Spares: members that compute no samples but apply every update, so that they hold the current model.

Contributors send them the result of each sum, or their deltas, without waiting. A spare acknowledges every step to the
first contributor, which waits only for a spare that is a whole window of steps behind: that bounds the memory of queued
messages.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Coroutine, Sequence
from typing import Any

from shoal.core.state import Block
from shoal.core.world import Payload, Peer, Tag, Task, World, only_bytes

APPLIED = "applied"
COMPUTED = "computed"
BACKGROUND = -1
BACKLOG_BYTES = 128 << 20
SHORTEST = 2
LONGEST = 64


def window_of(step_bytes: float) -> int:
    """How many steps a spare may lag if it receives `step_bytes` per step."""
    return max(SHORTEST, min(LONGEST, int(BACKLOG_BYTES // max(1.0, step_bytes))))


class Spares:
    """Keeps the spares `peers` up to date, allowing them to lag by `window` steps."""

    def __init__(self, world: World, peers: Sequence[Peer], *, window: int) -> None:
        self._world = world
        self.peers = tuple(peers)
        self._window = window
        self._sends: list[Task[None]] = []
        self._unacknowledged = deque[int]()

    def contributors(self, block: Block) -> tuple[Peer, ...]:
        """The owners of `block` that are not spares."""
        return tuple(peer for peer in block.owners.peers if peer not in self.peers)

    def forward(self, block: Block, tag: Tag, body: Payload) -> None:
        """Send `body` in the background to the spares that hold `block`. It must not be modified afterwards."""
        for peer in self.peers:
            if peer in block.owners.peers:
                self._send(peer, tag, body)

    def forward_to_all(self, tag: Tag, bodies: Sequence[Payload]) -> None:
        """As `forward`, for messages that concern all buckets. They arrive in their order."""

        async def send(to: Peer) -> None:
            for body in bodies:
                await self._world.send(to, tag, body, priority=BACKGROUND)

        for peer in self.peers:
            self._spawn(send(peer), tag)

    async def keep_pace(self, t: int) -> None:
        """A spare waits until the first contributor has computed step `t`, where no update makes it wait for that.
        Otherwise it would count steps that a failure keeps everybody from computing."""
        world = self._world
        tag = Tag(COMPUTED, t)
        if world.me in self.peers:
            await world.recv(tag, source=self._first)
        elif world.me == self._first:
            for peer in self.peers:
                self._spawn(world.send(peer, tag, only_bytes(0)), tag)

    async def end(self, t: int) -> None:
        """Acknowledge step `t` on a spare; on the first contributor, wait for spares that lag too far."""
        if not self.peers:
            return
        world = self._world
        if world.me in self.peers:
            self._send(self._first, Tag(APPLIED, t), only_bytes(0))
        elif world.me == self._first:
            self._unacknowledged.append(t)
            await self._wait(self._window)

    async def leave(self) -> None:
        """Wait until nothing is in flight to or from a spare."""
        await self._wait(0)
        for send in self._sends:
            await send

    @property
    def _first(self) -> Peer:
        return next(peer for peer in self._world.peers if peer not in self.peers)

    def _send(self, to: Peer, tag: Tag, body: Payload) -> None:
        self._spawn(self._world.send(to, tag, body, priority=BACKGROUND), tag)

    def _spawn(self, sending: Coroutine[Any, Any, None], tag: Tag) -> None:
        self._sends = [send for send in self._sends if not send.done()]
        self._sends.append(self._world.spawn(sending, tag.kind))

    async def _wait(self, allowed: int) -> None:
        while len(self._unacknowledged) > allowed:
            tag = Tag(APPLIED, self._unacknowledged.popleft())
            for peer in self.peers:
                await self._world.recv(tag, source=peer)
