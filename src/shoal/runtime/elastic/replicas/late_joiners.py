"""The step at which a joiner begins, if the others have trained on while it received the model.

Each of its senders tells it how far they have come, and the joiner announces its first step to all members.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import torch

from shoal.core.decisions import read, to_payload
from shoal.core.world import Message, Payload, Peer, Tag, Task, World
from shoal.runtime.elastic.replicas.member_state import RecoveryPlan

WHERE = "where"
BEGINS = "begins"


async def first_step(
    world: World,
    recovery: RecoveryPlan,
    receivers: Mapping[Peer, Task[None]],
    *,
    since: int,
    latest: int,
    current_step: Callable[[], int],
    first_steps: dict[Peer, int],
) -> int:
    """This worker's first step, from `since` to `latest`. Only a joiner waits for it.

    Args:
        receivers: other member → a task that ends when it has its state.
        first_steps: gets each joiner's first step as soon as that is known.
    """

    async def send_step(joiner: Peer) -> None:
        await receivers[joiner]
        await world.send(joiner, Tag(WHERE, since), _payload(current_step()))

    async def receive_first_step(joiner: Peer) -> None:
        first_steps[joiner] = _step(await world.recv(Tag(BEGINS, since), source=joiner))

    for joiner in recovery.late:
        if joiner != world.me:
            world.spawn(receive_first_step(joiner), BEGINS)
        if world.me in _senders_to(joiner, recovery):
            world.spawn(send_step(joiner), WHERE)
    if world.me not in recovery.late:
        return since
    steps = [_step(await world.recv(Tag(WHERE, since), source=sender)) for sender in _senders_to(world.me, recovery)]
    first = max(since, min(latest, *steps))
    first_steps[world.me] = first
    for peer in world.peers:
        if peer != world.me:
            world.spawn(world.send(peer, Tag(BEGINS, since), _payload(first)), BEGINS)
    return first


def _senders_to(receiver: Peer, recovery: RecoveryPlan) -> list[Peer]:
    return sorted({sender for move in recovery.transfers if move.to == receiver for sender in move.senders})


def _payload(step: int) -> Payload:
    return to_payload(torch.tensor([step]))


def _step(message: Message) -> int:
    return int(read(message, torch.zeros(1, dtype=torch.int64)))
