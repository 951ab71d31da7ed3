"""Codec options of synchronisation algorithms, and the encoding and validation of their messages."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Annotated, Self

import torch
from pydantic import AfterValidator, Field, model_validator
from torch import Tensor

from shoal.compress import Codec, Packet, decode_into, encode_with_error, parse
from shoal.core.encoded import encode
from shoal.core.state import Block
from shoal.core.world import Message, Payload, World, dense, only_bytes
from shoal.errors import BadMessage, Diverged
from shoal.tensors.finite import finite
from shoal.utils import registry
from shoal.utils.units import WrongValueError

LARGE = 1 << 20
"""Vector size at which codecs are assessed before the buckets are known."""


def _checked_codec(name: str) -> str:
    try:
        return parse(name).name
    except ValueError as error:
        raise WrongValueError(
            str(error), 'write one of `shoal list compress`, with its options: "top-k/0.01"'
        ) from error


CodecName = Annotated[str, AfterValidator(_checked_codec)]
"""A codec with its options: ``"int8"``, ``"top-k/0.01"``, ``"random-k/0.1/plain"``."""


class CompressionOptions(registry.Options):
    """Options of an algorithm that can compress its messages."""

    codec: CodecName = Field(
        default="none",
        description='Codec for messages between workers: one of `shoal list compress` with its options, such as "int8"'
        ' or "top-k/0.01". Set it if links are slow.',
    )


class FeedbackOptions(CompressionOptions):
    """Options of an algorithm that compresses with error feedback."""

    @model_validator(mode="after")
    def _check_contraction(self) -> Self:
        if getattr(self, "feedback", True) and parse(self.codec).contraction(LARGE) <= 0:
            why = f"error feedback would diverge with {self.codec}, which does not shrink the error"
            raise WrongValueError(why, 'write "sign", or "random-k/RATIO/plain"', key="codec")
        return self


def refuse_coarse(codec: str, *, below: float, why: str, hint: str) -> None:
    """Raise `WrongValueError` with the reason `why` if the codec's `Codec.contraction` is less than `below`."""
    delta = parse(codec).contraction(LARGE)
    if delta < below:
        raise WrongValueError(
            f"{why}, and {codec} is only guaranteed to keep {delta:.2g} of a vector's squared norm", hint, key="codec"
        )


class BucketCodec:
    """Encodes and decodes bucket vectors for one peer. `hint` is the advice given if a vector is not finite."""

    def __init__(self, world: World, codec: Codec, *, hint: str = "lower optimizer.lr") -> None:
        self.world = world
        self.codec = codec
        self._hint = hint

    def pack(self, block: Block, x: Tensor, t: int) -> Payload:
        """`x`, a vector of `block`, encoded; call it inside a computation.

        Raises:
            Diverged: `x` is not finite.
        """
        body = self.pack_any(block, x, t)
        if not finite(x):  # checked last, because on a GPU it synchronises
            me = self.world.me
            name = block.spec.name
            raise Diverged(f"peer {me!r} at step {t}: the vector to send for {name} is not finite; {self._hint}")
        return body

    def pack_any(self, block: Block, x: Tensor, t: int, *part: int) -> Payload:
        """`pack` without the finiteness check; a non-finite vector decodes to a non-finite one.

        Args:
            part: identifies the chunk, if `x` is not the whole bucket.
        """
        return encode(self.codec, x, self._generator(block, t, part))

    def pack_with_error(self, block: Block, x: Tensor, carried: Tensor, error: Tensor, t: int, *part: int) -> Payload:
        """`pack_any` of `x` + `carried`; `error` receives what the payload lacks of that sum."""
        packet = encode_with_error(self.codec, x, carried, error, self._generator(block, t, part))
        return Payload(packet.parts, packet.nbytes, self.codec.name)

    def _generator(self, block: Block, t: int, part: tuple[int, ...]) -> torch.Generator:
        return self.world.rng("codec", self.world.me, t, *block.key, *part)

    def size(self, numel: int, dtype: torch.dtype) -> Payload:
        """A payload of the size that `pack` produces, without values, for timing-only simulation."""
        return only_bytes(self.codec.nbytes(numel, dtype.itemsize), self.codec.name)

    def unpack(self, body: Payload, like: Tensor) -> Tensor:
        """Decode this worker's own payload exactly as its receivers do; call it inside a computation."""
        return self.codec.decode(_packet(body, like), like)

    def unpack_from(self, message: Message, like: Tensor) -> Tensor:
        """The vector of a message; call it inside a computation.

        Raises:
            BadMessage: it is in another codec, cannot be decoded, or is not finite.
        """
        with self._checked(message):
            got = self.unpack(message.body, like)
            if not finite(got):
                raise ValueError("not finite")
        return got

    def unpack_into(self, message: Message, out: Tensor, *, add: bool = False) -> None:
        """Write the vector of a message to `out`, or add it. It may be non-finite; other errors as `unpack_from`."""
        with self._checked(message):
            decode_into(self.codec, _packet(message.body, out), out, add=add)

    @contextmanager
    def _checked(self, message: Message) -> Iterator[None]:
        tag = message.tag
        try:
            if message.body.codec != self.codec.name:
                raise ValueError(f"in codec {message.body.codec}, expected {self.codec.name}")
            yield
        except ValueError as error:
            raise BadMessage(message.source, tag.step, f"{tag.kind}{tag.part}: {error}") from error


def tensors_of(message: Message, layout: Sequence[Tensor]) -> list[Tensor]:
    """The message's tensors, on the CPU.

    Raises:
        BadMessage: they differ from `layout` in number, shape or dtype, or are not finite.
    """
    found = message.body.tensors
    tag = message.tag
    actual, expected = ([(tuple(t.shape), t.dtype) for t in tensors] for tensors in (found, layout))
    if actual != expected:
        raise BadMessage(message.source, tag.step, f"{tag.kind}{tag.part}: got {actual[:8]}, expected {expected}")
    if not all(finite(t) for t in found if t.is_floating_point()):
        raise BadMessage(message.source, tag.step, f"{tag.kind}{tag.part}: not finite")
    return [t.cpu() for t in found]


def with_tail(body: Payload, tail: Tensor) -> Payload:
    """`body` with the uncompressed `tail` appended."""
    return Payload((*body.tensors, tail), body.nbytes + tail.nbytes, body.codec)


def split_tail(message: Message) -> tuple[Message, Message]:
    """The inverse of `with_tail`: `message` without its last tensor, and with only that."""
    body = message.body
    first = replace(body, tensors=body.tensors[:-1])
    last = dense(*body.tensors[-1:])
    return replace(message, body=first), replace(message, body=last)


def _packet(body: Payload, like: Tensor) -> Packet:
    return Packet(tuple(part.to(like.device) for part in body.tensors))
