"""Transfers model and optimizer state between whole-model replicas, as a `RecoveryPlan` prescribes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

from shoal.core.state import Block, transfer
from shoal.core.world import Message, Payload, Peer, Tag, Task, Work, World, only_bytes
from shoal.errors import BadMessage, UserError
from shoal.mixing import Traits, mixing_of, traits_of
from shoal.mixing.federated import Federated
from shoal.runtime.worker.census import TRANSFER_S
from shoal.runtime.worker.member_state import MemberState, RecoveryPlan, Transfer
from shoal.runtime.worker.setup import Parts

STATE = "state"
BACKGROUND = -1
"""Priority of transfers that training does not wait for."""
STATE_VECTORS = 3
"""Size of a bucket's state in timing mode, as a multiple of its parameters."""


async def give(world: World, parts: Parts, recovery: RecoveryPlan) -> dict[Peer, list[Task[None]]]:
    """Snapshot the state that other members need from this one, and send it in the background."""
    copies, sends = dict[tuple[int | None, bool], Payload](), dict[Peer, list[Task[None]]]()
    for move in recovery.transfers:
        if world.me not in move.senders or move.to == world.me:
            continue
        what = move.block, move.whole
        if what not in copies:
            work = Work("copy", touched_bytes=_touched(parts, [move]), lane="serve")
            size = only_bytes(0 if move.block is None else STATE_VECTORS * parts.blocks[move.block].nbytes)
            copies[what] = await world.run(partial(_told, parts, move), work, timing=size)
        priority = BACKGROUND if move.whole else 0  # a joiner can wait; training cannot
        send = world.send(move.to, _tag(world, move), copies[what], priority=priority)
        sends.setdefault(move.to, []).append(world.spawn(send, STATE))
    return sends


async def take(world: World, parts: Parts, recovery: RecoveryPlan, reports: Mapping[Peer, MemberState]) -> None:
    """Receive this member's transfers, and install them together once all have arrived."""
    mine = [move for move in recovery.transfers if move.to == world.me]
    messages: list[list[Message | None]] = []
    for move in mine:
        receive = partial(world.recv, _tag(world, move), within=TRANSFER_S)
        messages.append([None if sender == move.to else await receive(source=sender) for sender in move.senders])
    if mine:
        work = Work("take", touched_bytes=_touched(parts, mine), lane="update")
        await world.run(partial(_install, parts, mine, messages, reports), work)
    for move in () if world.numeric else mine:
        _count(parts, move, reports)


def _tag(world: World, move: Transfer) -> Tag:
    members = world.members
    return Tag(STATE, members.since, (members.epoch, -1 if move.block is None else move.block))


def _told(parts: Parts, move: Transfer) -> Payload:
    if move.block is None:
        assert parts.loaded is not None
        return transfer.pack({} if parts.mixing.traits.federated else transfer.buffers(parts.loaded.model))
    return transfer.pack(_state(parts, move))


def _state(parts: Parts, move: Transfer) -> transfer.State:
    assert move.block is not None
    block = parts.blocks[move.block]
    traits = _traits(parts, block, move)
    if isinstance(parts.mixing, Federated):
        return parts.mixing.public_state(block)
    return transfer.export_state(block, traits.common, equal=traits.replicas_equal, whole=move.whole)


def _install(
    parts: Parts,
    transfers: Sequence[Transfer],
    messages: Sequence[Sequence[Message | None]],
    reports: Mapping[Peer, MemberState],
) -> None:
    """Apply the received transfers.

    Raises:
        BadMessage: a received state does not match this model.
    """
    for move, came in zip(transfers, messages, strict=True):
        states = [_state(parts, move) if message is None else transfer.unpack(message) for message in came]
        try:
            state = transfer.mean([*zip(move.senders.values(), states, strict=True)])
            if move.block is None:
                assert parts.loaded is not None
                transfer.take_buffers(parts.loaded.model, state)
                continue
            block = parts.blocks[move.block]
            transfer.take(block, state, _traits(parts, block, move).common, goes_on=move.to in move.senders)
            _count(parts, move, reports)
        except (UserError, ValueError) as error:
            raise BadMessage(next(iter(move.senders)), reports[move.to].done, f"{STATE}: {error}") from error


def _count(parts: Parts, move: Transfer, reports: Mapping[Peer, MemberState]) -> None:
    if move.block is not None:
        parts.blocks[move.block].met = max(0, *(reports[sender].met[move.block] for sender in move.senders))


def _traits(parts: Parts, block: Block, move: Transfer) -> Traits:
    return mixing_of(parts.mixing, block).traits if move.mixing is None else traits_of(move.mixing, None)


def _touched(parts: Parts, transfers: Sequence[Transfer]) -> float:
    return sum(parts.blocks[move.block].update_bytes for move in transfers if move.block is not None)
