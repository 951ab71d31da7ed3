"""Carries the messages of streamed deltas between machines, in the background.

The devices of one machine count as one member. Only the first of them, its *head*, sends to other machines, and it
passes on what they send to its other devices. A spare receives for itself.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Sequence
from contextlib import contextmanager, suppress

from shoal.core.world import Message, Payload, Peer, Tag, Task, World
from shoal.errors import Late
from shoal.mixing._spares import Spares
from shoal.mixing.deltas.flat_range import FlatRange
from shoal.mixing.deltas.messages import Signs, empty_rows


class Routes:
    """One worker's messages in one membership epoch.

    Args:
        heads: of all machines that train.
        devices: the workers of this machine; a spare is by itself.
        frame_bytes: the least size of the frames of a long message.
    """

    def __init__(
        self, world: World, heads: Sequence[Peer], devices: Sequence[Peer], spares: Spares, frame_bytes: int
    ) -> None:
        self.world = world
        self.heads = heads
        self.head, *self._followers = devices
        self._spares = spares
        self._frame_bytes = frame_bytes
        self._sends: dict[tuple[str, Peer], Task[None]] = {}
        """Kind and receiver → the latest send. Each follows the one before, so that the oldest round arrives first."""
        self._awaited: tuple[int, float] | None = None
        """The round that this worker cannot go on without, and since when."""

    def send(self, tag: Tag, signs: Signs, receivers: Iterable[Peer]) -> list[Task[None]]:
        """To those of `receivers` that are not this worker."""
        bodies = signs.bodies(self._frame_bytes)
        return [self._queue(peer, tag, bodies) for peer in receivers if peer != self.world.me]

    def publish(self, tag: Tag, signs: Signs) -> list[Task[None]]:
        """To all other machines and spares. Returns the sends to the machines."""
        sends = self.send(tag, signs, self.heads)
        if self._spares.peers:
            self._spares.forward_to_all(tag, signs.bodies(self._frame_bytes))
        return sends

    def pass_on(self, tag: Tag, sender: Peer, signs: Signs) -> None:
        """From a head to its machine's other devices."""
        if self._followers:
            self.send(Tag(tag.kind, tag.step, (sender,)), signs, self._followers)

    async def receive_for_machine(self, tag: Tag, sender: Peer, span: FlatRange, *, hops: int) -> Signs:
        """What `sender` has published, or this machine's head has passed on."""
        if self.world.me != self.head:
            return await self.receive(Tag(tag.kind, tag.step, (sender,)), self.head, span, hops=hops + 1)
        signs = await self.receive(tag, sender, span, hops=hops)
        self.pass_on(tag, sender, signs)
        return signs

    async def receive(self, tag: Tag, source: Peer, span: FlatRange, *, hops: int) -> Signs:
        """The signs of `span`, which have taken so many `hops`.

        Raises:
            BadMessage: they are not of its size.
            Late: this worker has been `awaiting` their round for one deadline per hop. A member that keeps an owner
                waiting is therefore named before that owner is.
        """
        numeric = self.world.numeric
        first = await self._message(tag, source, hops)
        signs = Signs.announced(first, empty_rows(span, numeric=numeric))
        if signs.samples:
            frames = signs.frames(self._frame_bytes)
            messages = [first, *[await self._message(tag, source, hops) for _ in frames[1:]]]
            for frame, message in zip(frames, messages, strict=True) if numeric else ():
                frame.copy_(message.one(frame, finite=False))
        return signs

    @contextmanager
    def awaiting(self, t: int) -> Generator[None]:
        """This worker waits for round `t`. Until then, its messages may take as long as steps and evaluations do."""
        self._awaited = t, self.world.now()
        try:
            yield
        finally:
            self._awaited = None

    async def flush(self) -> None:
        for send in self._sends.values():
            await send

    def _queue(self, to: Peer, tag: Tag, bodies: Sequence[Payload]) -> Task[None]:
        async def send(before: Task[None] | None) -> None:
            if before is not None:
                await before
            for body in bodies:
                await self.world.send(to, tag, body)

        task = self._sends[tag.kind, to] = self.world.spawn(send(self._sends.get((tag.kind, to))), tag.kind)
        return task

    async def _message(self, tag: Tag, source: Peer, hops: int) -> Message:
        world = self.world
        while True:
            began = world.now()
            try:
                return await world.recv(tag, source=source)
            except Late:
                if self._awaited is not None and self._awaited[0] == tag.step:
                    now = world.now()
                    left_s = self._awaited[1] + hops * (now - began) - now
                    with suppress(Late):
                        return await world.recv(tag, source=source, within=max(0.0, left_s))
                    raise
