"""What a round of streamed deltas carries: one piece of every bucket, as signs with a magnitude per block.

A message is a header with the sender's samples per step, followed by the frames of its encoded pieces.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from shoal.compress.sign import Options, Sign
from shoal.core.state import Block
from shoal.core.world import Payload, Peer, Tag, Work, World, dense
from shoal.errors import BadMessage
from shoal.mixing.agreed import AGREED
from shoal.utils.tensors import to_bytes

SIGNS = Sign(Options(block=512))
MOST_FRAMES = 16
FRAME_BYTES = 1 << 10
"""A message travels in several frames, because one that has begun cannot be withdrawn from a stalled link."""


@dataclass(frozen=True, slots=True)
class Piece:
    """The elements of one bucket that a round carries. Its tensors are accessed only inside a computation."""

    block: Block
    cut: slice

    @property
    def numel(self) -> int:
        return self.cut.stop - self.cut.start

    @property
    def nbytes(self) -> int:
        """Of its encoding."""
        return sum(dtype.itemsize * count for dtype, count in SIGNS.layout(self.numel, self.block.g.dtype))

    @property
    def agreed(self) -> Tensor:
        return self.block.mixing_state[AGREED][self.cut]

    def difference(self) -> Tensor:
        """The local parameters less the agreed weights."""
        return self.block.x.detach()[self.cut] - self.agreed

    def shift(self, change: Tensor) -> None:
        """Add `change` to the local parameters."""
        self.block.x.detach()[self.cut] += change
        self.block.step(self.block.x, 0.0)

    def encode(self, values: Tensor) -> Tensor:
        return torch.cat([to_bytes(part) for part in SIGNS.pack(values, None)])

    def decode(self, raw: Tensor) -> Tensor:
        return SIGNS.unpack(self._parts(raw.to(self.block.g.device)), self.numel, self.block.g.dtype)

    def is_valid(self, raw: Tensor) -> bool:
        _, magnitudes = self._parts(raw)
        return bool((magnitudes.isfinite() & (magnitudes >= 0)).all())

    def _parts(self, raw: Tensor) -> tuple[Tensor, Tensor]:
        (_, sign_bytes), (magnitude_dtype, _) = SIGNS.layout(self.numel, self.block.g.dtype)
        return raw[:sign_bytes], raw[sign_bytes:].clone().view(magnitude_dtype)


@dataclass(frozen=True, slots=True)
class Delta:
    """One machine's part in a round: its `samples` per step, and the bytes of its pieces. Without samples they mean
    nothing, and are not sent."""

    samples: int
    raw: Tensor
    encoded: Sequence[Tensor]
    """A view of `raw` for each piece."""

    @classmethod
    def empty(cls, world: World, pieces: Sequence[Piece], samples: int) -> Delta:
        sizes = [piece.nbytes for piece in pieces]
        raw = torch.empty(sum(sizes), dtype=torch.uint8, device=world.device)
        return cls(samples, raw, raw.split(sizes))

    @property
    def frames(self) -> Sequence[Tensor]:
        if not self.samples:
            return ()
        return self.raw.tensor_split(max(1, min(MOST_FRAMES, len(self.raw) // FRAME_BYTES)))

    @property
    def bodies(self) -> list[Payload]:
        """The messages that carry it, in their order."""
        return [_header(self.samples), *map(dense, self.frames)]


def dense_bytes(pieces: Iterable[Piece]) -> int:
    return sum(piece.numel * piece.block.g.element_size() for piece in pieces)


def _header(samples: int) -> Payload:
    return Payload((), 0, str(samples))


async def send_samples(world: World, to: Peer, tag: Tag, samples: int) -> None:
    await world.send(to, tag, _header(samples))


async def receive_samples(world: World, source: Peer, tag: Tag) -> int:
    text = (await world.recv(tag, source=source)).body.codec
    if not (text.isdecimal() and len(text) < 10):
        raise BadMessage(source, tag.step, f"{tag.kind}: not readable")
    return int(text)


async def send_delta(world: World, to: Peer, tag: Tag, delta: Delta) -> None:
    for body in delta.bodies:
        await world.send(to, tag, body)


async def receive_delta(world: World, source: Peer, tag: Tag, pieces: Sequence[Piece]) -> Delta:
    """The whole message is validated here, so that none is applied in part.

    Raises:
        BadMessage: it is not a finite delta of these pieces.
    """
    delta = Delta.empty(world, pieces, await receive_samples(world, source, tag))
    messages = [await world.recv(tag, source=source) for _ in delta.frames]

    def read() -> None:
        for frame, message in zip(delta.frames, messages, strict=True):
            frame.copy_(message.one(frame, finite=False))
        if not all(map(Piece.is_valid, pieces, delta.encoded)):
            raise BadMessage(source, tag.step, f"{tag.kind}: not finite")

    if delta.samples:
        await world.run(read, Work(tag.kind, touched_bytes=2.0 * len(delta.raw), lane="update"))
    return delta
