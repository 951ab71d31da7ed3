"""At the end of an elastic run the members exchange their logs, so that `shoal explain` works on any of them."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Protocol

import torch

from shoal.core.world import Payload, Peer, Tag, Work, World
from shoal.errors import Late
from shoal.utils.tensors import to_bytes

LOGS = "logs"
DEADLINE_S = 60.0
"""For each member's log. The result of the run does not depend on it."""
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


async def receive_logs(world: World, logs: SharedLogs, senders: Iterable[Peer]) -> None:
    """From the members that trained in the last epoch."""
    for peer in senders:
        if peer != world.me:
            with suppress(Late):
                for packed in (await world.recv(_tag(world), source=peer, within=DEADLINE_S)).body.tensors[:1]:
                    await world.run(partial(logs.store, peer, to_bytes(packed).cpu().numpy().tobytes()), _DISK)


def _tag(world: World) -> Tag:
    return Tag(LOGS, part=(world.members.epoch,))
