"""At the end of an elastic run the members tell each other whether they have saved its model, and exchange their logs,
so that `shoal explain` works on any of them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable
from functools import partial
from typing import Protocol

import torch

from shoal.core.decisions import read, to_payload
from shoal.core.world import Message, Payload, Peer, Tag, Work, World
from shoal.errors import Late
from shoal.tensors.storage import to_bytes

LOGS = "logs"
SAVED = "saved"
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
    packed = torch.frombuffer(bytearray(await world.run(logs.pack, _DISK)), dtype=torch.uint8)
    for peer in world.peers:
        if peer != world.me:
            await world.send(peer, _tag(world), Payload((packed,), 0))


async def receive_logs(
    world: World, logs: SharedLogs, senders: Iterable[Peer], on_wait: Callable[[str], None] = lambda text: None
) -> None:
    """From the members that trained in the last epoch. `on_wait` is told whom this member waits for."""
    async for message in _from_each(
        world, _tag(world), senders, lambda peer: on_wait(f"waiting for the log of {peer}")
    ):
        for packed in message.body.tensors[:1]:
            await world.run(partial(logs.store, message.source, to_bytes(packed).cpu().numpy().tobytes()), _DISK)


async def exchange_results(
    world: World, *, saved: bool, on_saved: Callable[[Peer], None], on_wait: Callable[[str], None]
) -> None:
    """Call `on_saved` with each other member that says in time that it has saved the last checkpoint."""
    tag = Tag(SAVED, part=(world.members.epoch,))
    for peer in world.peers:
        if peer != world.me:
            await world.send(peer, tag, to_payload({"saved": saved}, counted=False))

    def waiting(peer: Peer) -> None:
        on_wait(f"waiting for {peer} to save the last checkpoint")

    async for message in _from_each(world, tag, world.peers, waiting):
        if read(message, {}).get("saved"):
            on_saved(message.source)


def late_savers(world: World) -> list[Peer]:
    """The members that have said so after `exchange_results` gave up on them."""
    return [message.source for message in world.inbox(SAVED) if read(message, {}).get("saved")]


async def _from_each(
    world: World, tag: Tag, senders: Iterable[Peer], on_wait: Callable[[Peer], None]
) -> AsyncIterator[Message]:
    """The messages of the other `senders` that arrive in time."""
    began = world.now()
    awaited = [peer for peer in senders if peer != world.me]
    reported: list[Peer] = []
    while awaited and world.now() < began + DEADLINE_S:
        arrived = [message.source for message in world.inbox(tag.kind) if message.tag == tag]
        peer = next((peer for peer in awaited if peer in arrived), awaited[0])
        try:
            message = await world.recv(tag, source=peer, within=QUIET_S)
        except Late:
            if peer not in reported:
                reported.append(peer)
                on_wait(peer)
            continue
        awaited.remove(peer)
        yield message


def _tag(world: World) -> Tag:
    return Tag(LOGS, part=(world.members.epoch,))
