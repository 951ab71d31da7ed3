"""At the end of an elastic run the members tell each other whether they have saved its model, and exchange their logs,
so that `shoal explain` works on any of them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Protocol

import torch

from shoal.core.decisions import read, to_payload
from shoal.core.world import Message, Payload, Peer, Tag, Work, World
from shoal.errors import Late
from shoal.utils.tensors import to_bytes

LOGS, SAVED = "logs", "saved"
DEADLINE_S = 60.0
"""For all members' messages of one kind. The result of the run does not depend on them."""
QUIET_S = 2.0
"""A longer wait is reported."""
_DISK = Work("logs", lane="to_host", slow=True)


class SharedLogs(Protocol):
    """The logs in one member's run folder. The launcher supplies the implementation."""

    def pack(self) -> bytes:
        """This worker's log of its last steps."""
        ...

    def store(self, peer: Peer, packed: bytes) -> None:
        """Keep the log of `peer`; a malformed one is ignored."""
        ...


async def send_logs(world: World, logs: SharedLogs) -> None:
    """To all other members, spares included."""
    if len(world.peers) == 1:
        return
    mine = torch.frombuffer(bytearray(await world.run(logs.pack, _DISK)), dtype=torch.uint8)
    for peer in world.peers:
        if peer != world.me:
            await world.send(peer, _tag(world), Payload((mine,), 0))


async def receive_logs(
    world: World, logs: SharedLogs, senders: Iterable[Peer], on_wait: Callable[[str], None] = lambda text: None
) -> None:
    """From the members that trained in the last epoch. `on_wait` is told whom this member waits for."""
    async for message in _from_each(
        world, _tag(world), senders, lambda peer: on_wait(f"waiting for the log of {peer}")
    ):
        for packed in message.body.tensors[:1]:
            await world.run(partial(logs.store, message.source, to_bytes(packed).cpu().numpy().tobytes()), _DISK)


async def unsaved_members(world: World, *, saved: bool, on_wait: Callable[[str], None]) -> list[Peer]:
    """The members that could not save the last checkpoint, as far as they say so in time. All members call this."""
    tag = Tag(SAVED, part=(world.members.epoch,))
    for peer in world.peers:
        if peer != world.me:
            await world.send(peer, tag, to_payload({"saved": saved}, counted=False))

    def waiting(peer: Peer) -> None:
        on_wait(f"waiting for {peer} to save the last checkpoint")

    answers = _from_each(world, tag, world.peers, waiting)
    unsaved = [message.source async for message in answers if not read(message, {}).get("saved")]
    return unsaved if saved else [world.me, *unsaved]


async def _from_each(
    world: World, tag: Tag, senders: Iterable[Peer], on_wait: Callable[[Peer], None]
) -> AsyncIterator[Message]:
    """The messages of the other `senders` that arrive in time."""
    deadline = world.now() + DEADLINE_S
    for peer in senders:
        if peer == world.me:
            continue
        try:
            yield await world.recv(tag, source=peer, within=QUIET_S)
        except Late:
            on_wait(peer)
            with suppress(Late):
                yield await world.recv(tag, source=peer, within=max(QUIET_S, deadline - world.now()))


def _tag(world: World) -> Tag:
    return Tag(LOGS, part=(world.members.epoch,))
