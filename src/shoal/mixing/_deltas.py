"""Local steps with streamed deltas: `adaptive` with a period. Its docstring has the update rule.

The only state besides the parameters is the agreed weights. A member's difference from them is both its unsent progress
and its compression error, so a message in flight can be abandoned at any time without losing anything.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from math import sqrt

import torch
from torch import Tensor

from shoal.compress.sign import Options as SignOptions
from shoal.compress.sign import Sign
from shoal.core.state import Block
from shoal.core.world import Payload, Peer, Tag, Task, chunks, dense
from shoal.errors import BadMessage, UserError
from shoal.mixing._base import Base
from shoal.mixing._protocol import Context, Traits
from shoal.utils.tensors import to_bytes

AGREED = "adaptive.agreed"
DELTAS = "deltas"
OVERLAP = 2
"""Steps from sending a message to applying it: one for its transfer, and one for the members' unequal step times."""
SIGNS = Sign(SignOptions(block=512))
NEWCOMER_PERIODS = 2
"""Periods for which a newcomer's deltas do not count; see `StreamedDeltas.hold_back`."""
NOISE_SHARE = 2 / 3
"""Of the second moment of a whole batch's gradient. With this value two members and a period of 1 reach one machine's
loss, and not a lower one, so the factor only makes up for their smaller batches."""
LARGEST_LR_FACTOR = 2.0
MOST_FRAMES = 16
FRAME_BYTES = 1 << 12
"""A large message travels in several frames, because one that has begun cannot be withdrawn from a stalled link."""


def lr_factor(share: int, batch: int) -> float:
    """How much shorter an adaptive optimizer's step is on a `share` of the batch, whose gradient has more noise. It is
    capped, since it is too large for parameters whose gradient has little noise."""
    return min(LARGEST_LR_FACTOR, sqrt(1 + NOISE_SHARE * (batch / max(1, share) - 1)))


@dataclass(frozen=True, slots=True)
class _Piece:
    """The elements of one bucket that a step's messages carry."""

    block: Block
    cut: slice

    @property
    def numel(self) -> int:
        return self.cut.stop - self.cut.start

    @property
    def agreed(self) -> Tensor:
        return self.block.mixing_state[AGREED][self.cut]

    @property
    def nbytes(self) -> int:
        return sum(dtype.itemsize * count for dtype, count in SIGNS.layout(self.numel, self.block.g.dtype))

    def encode(self, delta: Tensor) -> Tensor:
        return torch.cat([to_bytes(part) for part in SIGNS.pack(delta, None)])

    def decode(self, raw: Tensor) -> Tensor:
        return SIGNS.unpack(self._parts(raw.to(self.block.g.device)), self.numel, self.block.g.dtype)

    def is_valid(self, raw: Tensor) -> bool:
        _, scales = self._parts(raw)
        return bool((scales.isfinite() & (scales >= 0)).all())

    def _parts(self, raw: Tensor) -> tuple[Tensor, Tensor]:
        (_, sign_bytes), (scale_dtype, _) = SIGNS.layout(self.numel, self.block.g.dtype)
        return raw[:sign_bytes], raw[sign_bytes:].clone().view(scale_dtype)

    def shift(self, change: Tensor) -> None:
        """Add `change` to the local parameters."""
        self.block.x.detach()[self.cut] += change
        self.block.step(self.block.x, 0.0)


@dataclass(frozen=True, slots=True)
class _Delta:
    """One member's message: its `samples` per step, and its encoded pieces. With 0 samples it has none."""

    samples: int
    encoded: Sequence[Tensor] = ()


@dataclass(slots=True)
class _Round:
    """The exchange after one `step`. Once it is applied, `before` holds the agreed weights that it has replaced."""

    step: int
    pieces: Sequence[_Piece]
    own: _Delta
    sends: Sequence[Task[None]] = ()
    before: list[Tensor] = field(default_factory=list[Tensor])
    version: int = -1


class StreamedDeltas(Base):
    """`Block.met` counts the rounds that the agreed weights contain. All buckets change in one computation.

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
        (self._peers,) = owners
        self._others = [peer for peer in self._peers if peer != self.world.me]
        self._period = period
        self._in_flight = deque[_Round]()
        self._applied = deque[_Round](maxlen=OVERLAP)
        self._held_back = 0
        self._has_begun = False

    def hold_back(self) -> None:
        """This member has begun from an outdated copy of the model. Until the others have sent what they learned
        meanwhile, its own deltas would only dilute that."""
        self._held_back = NEWCOMER_PERIODS * self._period

    async def begin(self, t: int) -> int:
        if not self._has_begun and (fresh := [block for block in self.blocks if AGREED not in block.mixing_state]):
            await self.compute("copy", partial(agree_on_parameters, fresh), 2.0 * sum(b.nbytes for b in fresh))
        self._has_begun = True
        return t

    async def update(self, block: Block, t: int) -> None:
        await self.clip_and_step(block, t)

    async def end(self, t: int) -> None:
        if len(self._in_flight) == OVERLAP:
            await self._complete()
        await self._start(t)

    async def settle(self) -> None:
        """A checkpoint needs nothing that is in flight: a resumed run sends it again."""

    async def leave(self) -> None:
        while self._in_flight:
            await self._complete()

    def merged(self, done: int, peer: Peer) -> int:
        return max(0, self._applied[-1].step + 2 - self._period) if self._applied else 0

    # -------------------------------------------------------------------------------------------------- after a failure

    @property
    def undoable_rounds(self) -> int:
        """How many rounds `undo` can take back. Survivors of a failure are at most `OVERLAP` rounds apart."""
        is_current = self._applied and all(block.met == self._applied[-1].version for block in self.blocks)
        return len(self._applied) if is_current else 0

    async def undo(self, rounds: int) -> None:
        """Take back the last `rounds`, which another member has not received."""
        for _ in range(rounds):
            round_ = self._applied.pop()
            await self.compute(DELTAS, partial(self._undo, round_), 6.0 * _dense_bytes(round_.pieces))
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
            block.met = version

    # ---------------------------------------------------------------------------------------------------------- a round

    async def _start(self, t: int) -> None:
        world = self.world
        pieces = [_Piece(block, chunks(block.numel, self._period)[t % self._period]) for block in self.blocks]
        pieces = [piece for piece in pieces if piece.numel]
        samples = 0 if self._held_back or not pieces else self.context.batch
        self._held_back = max(0, self._held_back - 1)
        raw = torch.zeros(sum(piece.nbytes for piece in pieces), dtype=torch.uint8, device=world.device)
        if samples:
            await self.compute(DELTAS, partial(self._encode, pieces, raw), 4.0 * _dense_bytes(pieces))
        frames = [dense(frame) for frame in _frames(raw)] if samples else []
        bodies = [Payload((), 0, str(samples)), *frames]
        sends = [world.spawn(self._send(peer, Tag(DELTAS, t), bodies), DELTAS) for peer in self._others]
        self._in_flight.append(_Round(t, pieces, _Delta(samples, _split(raw, pieces)), sends))

    async def _send(self, peer: Peer, tag: Tag, bodies: Sequence[Payload]) -> None:
        for body in bodies:
            await self.world.send(peer, tag, body)

    def _encode(self, pieces: Sequence[_Piece], raw: Tensor) -> None:
        unapplied = [each.own for each in self._in_flight if each.pieces == pieces and each.own.samples]
        for k, (piece, encoded) in enumerate(zip(pieces, _split(raw, pieces), strict=True)):
            delta = piece.block.x.detach()[piece.cut] - piece.agreed
            for earlier in unapplied:
                delta -= piece.decode(earlier.encoded[k])
            encoded.copy_(piece.encode(delta))

    async def _receive(self, peer: Peer, round_: _Round) -> _Delta:
        """A header with the sender's samples, and then the frames of its pieces, if it has any.

        Raises:
            BadMessage: they are not those of finite deltas of this model.
        """
        tag = Tag(DELTAS, round_.step)
        samples = (await self.world.recv(tag, source=peer)).body.codec
        if not samples.isdecimal():
            raise BadMessage(peer, round_.step, f"{DELTAS}: not readable")
        if not int(samples):
            return _Delta(0)
        raw = torch.empty(sum(piece.nbytes for piece in round_.pieces), dtype=torch.uint8, device=self.world.device)
        frames = [(frame, await self.world.recv(tag, source=peer)) for frame in _frames(raw)]
        delta = _Delta(int(samples), _split(raw, round_.pieces))

        def read() -> None:
            for frame, message in frames:
                frame.copy_(message.one(frame, finite=False))
            if not all(map(_Piece.is_valid, round_.pieces, delta.encoded)):
                raise BadMessage(peer, round_.step, f"{DELTAS}: not finite")

        await self.compute(DELTAS, read, 2.0 * len(raw))
        return delta

    async def _complete(self) -> None:
        """Receive and apply the oldest round in flight."""
        round_ = self._in_flight[0]
        deltas = {peer: await self._receive(peer, round_) for peer in self._others}
        for send in round_.sends:
            await send
        round_.version = max((block.met for block in self.blocks), default=0) + 1
        touched = (6.0 + len(self._peers)) * _dense_bytes(round_.pieces)
        await self.compute(DELTAS, partial(self._apply, round_, deltas | {self.world.me: round_.own}), touched)
        if not self.world.numeric:
            self._record(round_)

    def _apply(self, round_: _Round, deltas: Mapping[Peer, _Delta]) -> None:
        senders = [peer for peer in self._peers if deltas[peer].samples]
        batch = sum(deltas[peer].samples for peer in senders)
        for k, piece in enumerate(round_.pieces):
            mean = torch.zeros_like(piece.agreed)
            for peer in senders:
                mean.add_(piece.decode(deltas[peer].encoded[k]), alpha=deltas[peer].samples / batch)
            round_.before.append(piece.agreed.clone())
            piece.agreed.add_(mean)
            if round_.own.samples:
                mean -= piece.decode(round_.own.encoded[k])
            piece.shift(mean)
        self._record(round_)

    def _record(self, round_: _Round) -> None:
        self._set_version(round_.version)
        self._applied.append(self._in_flight.popleft())


def agree_on_parameters(blocks: Iterable[Block]) -> None:
    """Take the parameters, which must be equal on all members, as the agreed weights."""
    for block in blocks:
        block.mixing_state[AGREED] = block.x.detach().to(block.g.dtype, copy=True)


def _dense_bytes(pieces: Iterable[_Piece]) -> int:
    return sum(piece.numel * piece.block.g.element_size() for piece in pieces)


def _split(raw: Tensor, pieces: Sequence[_Piece]) -> Sequence[Tensor]:
    return raw.split([piece.nbytes for piece in pieces])


def _frames(raw: Tensor) -> Sequence[Tensor]:
    return raw.tensor_split(max(1, min(MOST_FRAMES, len(raw) // FRAME_BYTES)))
