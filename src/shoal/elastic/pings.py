"""Timed round trips to another peer, which answers in the background. Neither has to be a member, or stop training."""

from __future__ import annotations

from collections.abc import Generator, Mapping
from contextlib import contextmanager, suppress

import torch

from shoal.core.world import Payload, Peer, Tag, Task, World, patiently
from shoal.errors import Late, PeerLost

PING = "link-ping"
PONG = "link-pong"
LARGEST_REPLY_BYTES = 1 << 22
CONTROL_BYTES = 512
"""About the size of a message with which members agree. Pings up to this size overtake queued transfers."""


class Pings:
    """One peer's pings, and its answers to those of the others."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._count = 0
        self._replies: list[Task[None]] = []

    @contextmanager
    def answering(self) -> Generator[None]:
        listener = self._world.spawn(self._answer(), PONG)
        try:
            yield
        finally:
            for task in (listener, *self._replies):
                task.cancel()

    async def round_trip_s(self, peer: Peer, nbytes: int, *, reply_bytes: int = 0, within: float) -> float:
        """The time to send `nbytes` to `peer`, and then to receive `reply_bytes`.

        Raises:
            Late, PeerLost: as `World.recv`.
        """
        world = self._world
        self._count += 1
        part = (self._count, reply_bytes)
        began = world.now()
        sending = world.spawn(self._send(peer, Tag(PING, part=part), nbytes), PING)
        try:
            await world.recv(Tag(PONG, part=part), source=peer, within=within)
        finally:
            sending.cancel()
        return world.now() - began

    async def echo_s(self, peer: Peer, *, within: float) -> float:
        """`round_trip_s` with `CONTROL_BYTES` in each direction."""
        return await self.round_trip_s(peer, CONTROL_BYTES, reply_bytes=CONTROL_BYTES, within=within)

    async def unresponsive(self, deadlines: Mapping[Peer, float]) -> list[Peer]:
        """The peers that do not echo `CONTROL_BYTES` within their seconds. Lost ones are left to the roster."""
        tasks = {peer: self._world.spawn(self._is_late(peer, within), PING) for peer, within in deadlines.items()}
        try:
            return [peer for peer, task in tasks.items() if await task]
        finally:
            for task in tasks.values():
                task.cancel()

    async def _is_late(self, peer: Peer, within: float) -> bool:
        try:
            await self.echo_s(peer, within=within)
        except (Late, PeerLost) as error:
            return isinstance(error, Late)
        return False

    async def _answer(self) -> None:
        world = self._world
        while True:
            ping = await patiently(lambda: world.recv_any(PING))
            self._replies = [task for task in self._replies if not task.done()]
            match ping.tag.part:
                case (_, int(nbytes)) if 0 <= nbytes <= LARGEST_REPLY_BYTES:
                    reply = self._send(ping.source, Tag(PONG, part=ping.tag.part), nbytes)
                    self._replies.append(world.spawn(reply, PONG))
                case _:
                    world.event("refused", step=0, source=ping.source, why=f"{PING}: not readable")

    async def _send(self, peer: Peer, tag: Tag, nbytes: int) -> None:
        tensors = (torch.zeros(nbytes, dtype=torch.uint8, device=self._world.device),) if nbytes else ()
        with suppress(PeerLost):
            await self._world.send(peer, tag, Payload(tensors, nbytes), priority=int(nbytes <= CONTROL_BYTES))
