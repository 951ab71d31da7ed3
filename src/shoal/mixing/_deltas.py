"""Local steps with streamed deltas: `adaptive` with a period. Its docstring has the update rule.

The only state besides the parameters is the agreed weights. A member's difference from them is both its unsent progress
and its compression error, so a message in flight can be abandoned at any time without losing anything.

The devices of one machine count as one member. They average each piece exactly, and only the first of them, its *head*,
exchanges deltas with other machines. A spare gets the deltas of all heads and sends none.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial

import torch
from torch import Tensor

from shoal.core.state import Block
from shoal.core.world import Peer, Tag, Task, chunks
from shoal.errors import UserError
from shoal.mixing._base import Base
from shoal.mixing._delta_messages import (
    SIGNS,
    Delta,
    Piece,
    dense_bytes,
    receive_delta,
    receive_samples,
    send_delta,
    send_samples,
)
from shoal.mixing._protocol import Context, Traits
from shoal.mixing._spares import Spares, window_of
from shoal.mixing.agreed import AGREED, OVERLAP, agree_on_parameters

DELTAS = "deltas"
WITHIN_MACHINE = "deltas-within-machine"


@dataclass(slots=True)
class _Round:
    """The exchange after one `step`. Once it is applied, `before` holds the agreed weights that it has replaced."""

    step: int
    pieces: Sequence[Piece]
    own: Delta
    sends: Sequence[Task[None]] = ()
    before: list[Tensor] = field(default_factory=list[Tensor])
    version: int = -1


class StreamedDeltas(Base):
    """Its `Rounds` are its steps. All buckets change in one computation.

    Raises:
        UserError: the buckets have different owners.
    """

    traits = Traits(reforms=True, weighs=True, corrects_lr=True, vectors=4, common=(AGREED,), agreed=AGREED)

    def __init__(self, context: Context, period: int) -> None:
        super().__init__(context)
        owners = {block.owners.peers for block in self.blocks} or {(self.world.me,)}
        if len(owners) > 1:
            problem = "the pipeline replicas are split differently, so their deltas would not match"
            raise UserError(problem, key="mixing.period", value=period, hint="write 0")
        (peers,) = owners
        me = self.world.me
        machines: dict[object, list[Peer]] = {}
        for peer in peers:
            if peer not in context.idle:
                machines.setdefault(context.machines.get(peer, peer), []).append(peer)
        self._heads = [devices[0] for devices in machines.values()]
        self._is_spare = me in context.idle
        self._devices = [me] if self._is_spare else machines[context.machines.get(me, me)]
        """The workers of this machine; a spare is by itself."""
        round_bytes = sum(SIGNS.nbytes(block.numel, block.g.element_size()) for block in self.blocks) / period
        self._spares = Spares(self.world, context.idle, window=window_of(round_bytes * len(self._heads)))
        self._period = period
        self._in_flight = deque[_Round]()
        self._applied = deque[_Round](maxlen=OVERLAP)
        self._held_back = 0
        self._has_begun = False

    def hold_back(self, steps: int) -> None:
        self._held_back = steps

    async def begin(self, t: int) -> int:
        if not self._has_begun and (fresh := [block for block in self.blocks if AGREED not in block.mixing_state]):
            await self.compute("copy", partial(agree_on_parameters, fresh), 2.0 * sum(b.nbytes for b in fresh))
        self._has_begun = True
        return t

    async def update(self, block: Block, t: int) -> None:
        if self._is_spare:
            await self.compute(DELTAS, block.drop, block.wire_nbytes)
        else:
            await self.clip_and_step(block, t)

    async def end(self, t: int) -> None:
        await self._spares.keep_pace(t)
        if len(self._in_flight) == OVERLAP:
            await self._complete()
        await self._start(t)
        await self._spares.end(t)

    async def settle(self) -> None:
        """A checkpoint needs nothing that is in flight: a resumed run sends it again."""

    async def leave(self) -> None:
        while self._in_flight:
            await self._complete()
        await self._spares.leave()

    def merged(self, done: int, peer: Peer) -> int:
        return max(0, self._applied[-1].step + 2 - self._period) if self._applied else 0

    # -------------------------------------------------------------------------------------------------- after a failure

    @property
    def undoable_rounds(self) -> int:
        """Survivors of a failure are at most `OVERLAP` rounds apart."""
        is_current = self._applied and all(block.shared_version == self._applied[-1].version for block in self.blocks)
        return len(self._applied) if is_current else 0

    def replaced(self) -> list[dict[Block, tuple[slice, Tensor]]]:
        return [
            {piece.block: (piece.cut, before) for piece, before in zip(round_.pieces, round_.before, strict=True)}
            for round_ in reversed(self._applied)
        ]

    async def undo(self, rounds: int) -> None:
        for _ in range(rounds):
            round_ = self._applied.pop()
            await self.compute(DELTAS, partial(self._undo, round_), 6.0 * dense_bytes(round_.pieces))
            self._set_version(round_.version - 1)

    def _undo(self, round_: _Round) -> None:
        for k, (piece, before) in enumerate(zip(round_.pieces, round_.before, strict=True)):
            change = before - piece.agreed
            if round_.own.samples:
                change += piece.decode(round_.own.encoded[k])
            piece.agreed.copy_(before)
            piece.shift(change)
        self._set_version(round_.version - 1)

    def _set_version(self, version: int) -> None:
        """Called inside the computation that changes the agreed weights, so that no failure separates the two. Timing
        mode skips computations, so it is called again afterwards."""
        for block in self.blocks:
            block.shared_version = version

    # ---------------------------------------------------------------------------------------------------------- a round

    async def _start(self, t: int) -> None:
        world = self.world
        pieces = [Piece(block, chunks(block.numel, self._period)[t % self._period]) for block in self.blocks]
        pieces = [piece for piece in pieces if piece.numel]
        if self._is_spare:
            self._in_flight.append(_Round(t, pieces, Delta.empty(world, pieces, 0)))
            return
        samples = 0 if self._held_back else self.context.batch
        self._held_back = max(0, self._held_back - 1)
        if len(self._devices) > 1:
            samples = await self._average_devices(t, pieces, samples)
        head, *others = self._devices
        tag = Tag(DELTAS, t, (head,))
        if world.me != head:
            self._in_flight.append(_Round(t, pieces, await receive_delta(world, head, tag, pieces)))
            return
        own = Delta.empty(world, pieces, samples)
        if samples:
            await self.compute(DELTAS, partial(self._encode, pieces, own), 4.0 * dense_bytes(pieces))
        receivers = [*others, *(peer for peer in self._heads if peer != head)]
        sends = [world.spawn(send_delta(world, peer, tag, own), DELTAS) for peer in receivers]
        self._spares.forward_to_all(tag, own.bodies)
        self._in_flight.append(_Round(t, pieces, own, sends))

    async def _average_devices(self, t: int, pieces: Sequence[Piece], samples: int) -> int:
        """Give this machine's devices their mean of `pieces`, weighted by their `samples`. Returns the sum of those."""
        world = self.world
        others = [peer for peer in self._devices if peer != world.me]
        tag = Tag(WITHIN_MACHINE, t)
        for peer in others:
            await send_samples(world, peer, tag, samples)
        total = samples + sum([await receive_samples(world, peer, tag) for peer in others])

        async def average(piece: Piece) -> None:
            nbytes = dense_bytes([piece])
            like = piece.block.g[piece.cut]
            mean = await self.compute(DELTAS, lambda: piece.difference() * (samples / total), 3.0 * nbytes, timing=like)
            await world.collective("sum", mean, self._devices, Tag(WITHIN_MACHINE, t, piece.block.key), nbytes=nbytes)
            await self.compute(DELTAS, lambda: piece.shift(mean - piece.difference()), 5.0 * nbytes)

        if total:
            for task in [world.spawn(average(piece), WITHIN_MACHINE) for piece in pieces]:
                await task
        return total

    def _encode(self, pieces: Sequence[Piece], own: Delta) -> None:
        unapplied = [each.own for each in self._in_flight if each.pieces == pieces and each.own.samples]
        for k, piece in enumerate(pieces):
            values = piece.difference()
            for earlier in unapplied:
                values -= piece.decode(earlier.encoded[k])
            own.encoded[k].copy_(piece.encode(values))

    async def _complete(self) -> None:
        """Receive and apply the oldest round in flight."""
        round_ = self._in_flight[0]
        deltas = [await self._delta_of(head, round_) for head in self._heads]
        for send in round_.sends:
            await send
        round_.version = max((block.shared_version for block in self.blocks), default=0) + 1
        touched = (6.0 + len(deltas)) * dense_bytes(round_.pieces)
        await self.compute(DELTAS, partial(self._apply, round_, deltas), touched)
        if not self.world.numeric:
            self._record(round_)

    async def _delta_of(self, sender: Peer, round_: _Round) -> Delta:
        """That of the machine whose head is `sender`. This machine's head passes it on to its other devices."""
        world = self.world
        head, *others = self._devices
        if sender == head:
            return round_.own
        tag = Tag(DELTAS, round_.step, (sender,))
        delta = await receive_delta(world, sender if world.me == head else head, tag, round_.pieces)
        if world.me == head:
            for peer in others:
                await send_delta(world, peer, tag, delta)
        return delta

    def _apply(self, round_: _Round, deltas: Sequence[Delta]) -> None:
        counted = [delta for delta in deltas if delta.samples]
        batch = sum(delta.samples for delta in counted)
        for k, piece in enumerate(round_.pieces):
            mean = torch.zeros_like(piece.agreed)
            for delta in counted:
                mean.add_(piece.decode(delta.encoded[k]), alpha=delta.samples / batch)
            round_.before.append(piece.agreed.clone())
            piece.agreed.add_(mean)
            if round_.own.samples:
                mean -= piece.decode(round_.own.encoded[k])
            piece.shift(mean)
        self._record(round_)

    def _record(self, round_: _Round) -> None:
        self._set_version(round_.version)
        self._applied.append(self._in_flight.popleft())
