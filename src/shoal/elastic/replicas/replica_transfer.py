"""Sends and installs the buckets of whole-model replicas, for the moves of a `RecoveryPlan`.

A joiner installs each bucket as it arrives. Any other receiver has a valid state, which a failure must not leave half
replaced, so it spools what it receives and installs everything at the end. A sender that keeps training spools a
snapshot; otherwise it sends from its buckets.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path

import torch

from shoal.core.loading import digest_of
from shoal.core.state import Block
from shoal.core.state import transfer as bucket_state
from shoal.core.state.packing import Packed, Spool, pack, unpack
from shoal.core.state.transfer import State
from shoal.core.world import Peer, Tag, Task, Work, World
from shoal.elastic.participant import Participant
from shoal.elastic.replicas.member_state import NEW, BucketMove, MemberState
from shoal.elastic.transfer_watch import TransferWatch
from shoal.errors import BadMessage, UserError
from shoal.mixing import Traits, mixing_of, traits_of
from shoal.mixing.federated import Federated
from shoal.runtime.step.state_transfer import TransferProgress, transfer

STATE = "state"
STATE_VECTORS = 3
COMPACT_STATE_VECTORS = 2
"""Size of a bucket's state in timing mode, as a multiple of its parameters."""


def state_digest(blocks: Sequence[Block]) -> str:
    """A digest of the parameters and the optimizer state in `blocks`."""
    states = (bucket_state.export_state(block, (), equal=True, whole=True) for block in blocks)
    return digest_of([torch.as_tensor(value) for state in states for value in state.values()])


class ReplicaTransfer:
    """One member's part in the moves of one recovery.

    Args:
        folder: where state is spooled; see `Spool`.
        compact: the optimizer's moments are sent in bfloat16. Every member rounds its own, so replicas stay equal.
    """

    def __init__(
        self,
        world: World,
        participant: Participant,
        reports: Mapping[Peer, MemberState],
        folder: Path | None,
        *,
        compact: bool,
    ) -> None:
        self._compact = compact
        self._world = world
        self._participant = participant
        self._reports = reports
        self._folder = folder
        self._tag = Tag(STATE, world.members.since, (world.members.epoch,))
        self._spool = Spool(folder)
        self._received: list[tuple[BucketMove, Packed]] = []

    async def run(
        self,
        moves: Sequence[BucketMove],
        *,
        keep_training: bool,
        on_progress: Callable[[TransferProgress], None],
        watch: TransferWatch | None = None,
    ) -> dict[Peer, Task[None]]:
        """Return once this member has its state. Unless it may `keep_training`, wait until all others have theirs.

        Args:
            watch: may give up the transfer to this member.

        Returns:
            Other receiver → a task that ends when it has everything.
        """
        world = self._world
        if self._compact:
            touched = sum(block.update_bytes for block in self._participant.blocks)
            await world.run(self._round_moments, Work("copy", touched_bytes=touched, lane="update", slow=True))
        moves = [replace(move, nbytes=self._nbytes(move)) for move in moves]
        outgoing = [move for move in moves if world.me in move.senders and move.to != world.me]
        snapshot = None
        if keep_training and outgoing:
            work = Work("copy", touched_bytes=float(sum(move.nbytes for move in outgoing)), lane="serve", slow=True)
            snapshot = await world.run(partial(self._snapshot, outgoing), work, timing={})

        def source(move: BucketMove) -> Packed:
            return pack(self._state(move)) if snapshot is None else snapshot[move.block, move.whole]

        carry_out = partial(
            transfer,
            world,
            source=source,
            install=self._receive,
            tag=self._tag,
            watchers=world.peers,
            on_progress=on_progress,
        )
        tasks = {
            receiver: world.spawn(carry_out([move for move in moves if move.to == receiver]), STATE)
            for receiver in sorted({move.to for move in moves} - {world.me})
        }
        incoming = [move for move in moves if move.to == world.me]
        with nullcontext() if watch is None else watch.receiving(moves) as record:

            def follow(progress: TransferProgress) -> None:
                on_progress(progress)
                if record is not None:
                    record(progress.nbytes)

            await carry_out(incoming, on_progress=follow)
        if not keep_training or (outgoing and snapshot is None):
            for task in tasks.values():
                await task
        if self._received:
            touched = float(sum(move.nbytes for move in incoming))
            await world.run(self._install_received, Work("take", touched_bytes=touched, lane="update", slow=True))
        if not world.numeric:
            for move in incoming:
                self._set_version(move)
        return tasks

    def _nbytes(self, move: BucketMove) -> int:
        vectors = COMPACT_STATE_VECTORS if self._compact else STATE_VECTORS
        return 0 if move.block is None else vectors * self._participant.blocks[move.block].nbytes

    def _round_moments(self) -> None:
        for block in self._participant.blocks:
            bucket_state.round_moments(block)

    def _snapshot(self, moves: Sequence[BucketMove]) -> dict[tuple[int | None, bool], Packed] | None:
        """Copies of the states that `moves` need; None if the disk is full."""
        spool = Spool(self._folder)
        distinct = {(move.block, move.whole): move for move in moves}
        try:
            return {key: spool.keep(pack(self._state(move))) for key, move in distinct.items()}
        except OSError:
            return None

    def _state(self, move: BucketMove) -> State:
        participant = self._participant
        if move.block is None:
            return {} if participant.mixing.traits.federated else participant.buffers()
        block = participant.blocks[move.block]
        if isinstance(participant.mixing, Federated):
            return participant.mixing.public_state(block)
        traits = self._traits(block, move)
        state = bucket_state.export_state(block, traits.common, equal=traits.replicas_equal, whole=move.whole)
        return bucket_state.compacted(state) if self._compact else state

    def _receive(self, move: BucketMove, states: Mapping[Peer, State]) -> None:
        if move.to in move.senders:
            states = {**states, move.to: self._state(move)}
        weighted = [(weight, bucket_state.expanded(states[sender])) for sender, weight in move.senders.items()]
        state = bucket_state.mean(weighted)
        if self._reports[move.to].line == NEW:
            self._install(move, state)
        else:
            self._received.append((move, self._spool.keep_anyway(pack(state))))

    def _install_received(self) -> None:
        while self._received:
            move, packed = self._received.pop(0)
            try:
                self._install(move, unpack(packed.read()))
            except (UserError, ValueError) as error:
                sender = next(peer for peer in move.senders if peer != move.to)
                raise BadMessage(sender, self._tag.step, f"{STATE}: {error}") from error
        self._spool = Spool(self._folder)  # frees the file while the tasks of other receivers go on

    def _install(self, move: BucketMove, state: State) -> None:
        participant = self._participant
        if move.block is None:
            participant.take_buffers(state)
            return
        block = participant.blocks[move.block]
        bucket_state.take(block, state, self._traits(block, move).common, goes_on=move.to in move.senders)
        self._set_version(move)

    def _set_version(self, move: BucketMove) -> None:
        if move.block is not None:
            versions = [self._reports[sender].met[move.block] for sender in move.senders]
            self._participant.blocks[move.block].shared_version = max(0, *versions)

    def _traits(self, block: Block, move: BucketMove) -> Traits:
        return (
            mixing_of(self._participant.mixing, block).traits if move.mixing is None else traits_of(move.mixing, None)
        )
