"""Brings a member up to date in the background, for a run that is to stream deltas.

The members that have the model all take the same 8-bit snapshot of it, and train on. One of them sends it. In the next
epoch it becomes the agreed weights, so what the snapshot lacks, by its rounding and its age, is part of their deltas
and follows with them. The optimizer's state is not sent.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor

from shoal.compress import Packet, parse
from shoal.core.state import Block
from shoal.core.state.packing import Packed, pack
from shoal.core.state.transfer import State
from shoal.core.world import Peer, Tag, Task, Work, World
from shoal.mixing._delta_messages import AGREED
from shoal.runtime.elastic.participant import Participant
from shoal.runtime.step.state_transfer import Move, Progress, no_install, no_source, transfer
from shoal.utils.finite import finite

SNAPSHOT = "snapshot"
SNAPSHOT_CODEC = "int8"
SNAPSHOT_DTYPE = torch.float64
"""It is encoded in this type on the CPU, so that all members get the same bits, and none waits for a kernel to load."""
BACKGROUND = -1


@dataclass(frozen=True, slots=True, kw_only=True)
class _SnapshotMove(Move):
    """Of the bucket with the index `block`; None for the model's buffers."""

    block: int | None


class CatchUp:
    """One member's snapshot, and its part in sending it."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._codec = parse(SNAPSHOT_CODEC)
        self._states: dict[int | None, State] = {}
        self._tasks: list[Task[None]] = []
        self.snapshot = ""
        """Identifies the complete snapshot that this member has; empty if it has none."""

    async def take(self, participant: Participant) -> None:
        """Take a snapshot of the run's model."""
        self.discard()
        touched = 2.0 * sum(block.nbytes for block in participant.blocks)
        await self._world.run(
            partial(self._take, participant), Work("copy", touched_bytes=touched, lane="update", slow=True)
        )
        self.snapshot = self._name

    def send(self, participant: Participant, receivers: Sequence[Peer]) -> None:
        """Send it in the background, until `stop`."""
        world = self._world
        for receiver in receivers:
            moves = self._moves(participant, world.me, receiver)
            sending = transfer(world, moves, self._packed, no_install, tag=self._tag, priority=BACKGROUND)
            self._tasks.append(world.spawn(sending, SNAPSHOT))

    def receive(self, participant: Participant, sender: Peer, on_progress: Callable[[Progress], None]) -> None:
        """Receive it in the background, until `stop`, and then ask for a new epoch."""
        self.discard()
        self._tasks.append(self._world.spawn(self._receive(participant, sender, on_progress), SNAPSHOT))

    def stop(self) -> None:
        """The epoch has ended."""
        for task in self._tasks:
            task.cancel()
        self._tasks.clear()

    def discard(self) -> None:
        self.snapshot = ""
        self._states = {}
        self._world.discard(SNAPSHOT, before_step=self._world.members.since)

    def install(self, participant: Participant, *, is_newcomer: bool) -> None:
        """Make the snapshot the agreed weights, and a newcomer's parameters. Call it inside a computation."""
        for k, block in enumerate(participant.blocks):
            agreed = self._decoded(block, self._states[k])
            block.mixing_state[AGREED] = agreed
            if is_newcomer:
                block.step(agreed, 0.0)
        if is_newcomer:
            participant.take_buffers(self._states[None])

    @property
    def _name(self) -> str:
        members = self._world.members
        return f"{members.since}.{members.epoch}.{members.mark}"

    @property
    def _tag(self) -> Tag:
        return Tag(SNAPSHOT, self._world.members.since, (self._world.members.epoch,))

    def _moves(self, participant: Participant, sender: Peer, receiver: Peer) -> list[_SnapshotMove]:
        sizes = {
            k: self._codec.nbytes(block.numel, SNAPSHOT_DTYPE.itemsize) for k, block in enumerate(participant.blocks)
        }
        return [
            _SnapshotMove(to=receiver, senders={sender: 1.0}, block=k, nbytes=nbytes)
            for k, nbytes in (*sizes.items(), (None, 0))
        ]

    def _take(self, participant: Participant) -> None:
        for k, block in enumerate(participant.blocks):
            values = block.mixing_state.get(AGREED, block.x).detach().cpu().to(SNAPSHOT_DTYPE, copy=True)
            packet = self._codec.encode(block.layout.clear_padding(values))
            self._states[k] = {str(n): part for n, part in enumerate(packet.parts)}
        self._states[None] = _copied(participant.buffers())

    def _packed(self, move: _SnapshotMove) -> Packed:
        return pack(self._states[move.block])

    async def _receive(self, participant: Participant, sender: Peer, on_progress: Callable[[Progress], None]) -> None:
        def keep(move: _SnapshotMove, states: Mapping[Peer, State]) -> None:
            if move.block is not None and not finite(self._decoded(participant.blocks[move.block], states[sender])):
                raise ValueError("not finite")
            self._states[move.block] = _copied(states[sender])

        name = self._name
        moves = self._moves(participant, sender, self._world.me)
        await transfer(self._world, moves, no_source, keep, tag=self._tag, on_progress=on_progress)
        self.snapshot = name
        self._world.renew()

    def _decoded(self, block: Block, state: State) -> Tensor:
        packet = Packet(tuple(map(torch.as_tensor, state.values())))
        values = self._codec.decode(packet, torch.empty(block.numel, dtype=SNAPSHOT_DTYPE))
        return values.to(block.g.dtype).to(block.g.device)


def _copied(state: State) -> State:
    return {key: torch.as_tensor(value).to("cpu", copy=True) for key, value in state.items()}
