"""What a mixing sends, in a codec: encoded and decoded inside computations, and checked where it arrives."""

from __future__ import annotations

from typing import Annotated, Self

import torch
from pydantic import AfterValidator, Field, model_validator
from torch import Tensor

from shoal.compress import Codec, Packet, parse
from shoal.core.encoded import encode
from shoal.core.state import Block
from shoal.core.world import Message, Payload, World, only_bytes
from shoal.errors import BadMessage, Diverged
from shoal.utils import registry
from shoal.utils.finite import finite
from shoal.utils.units import WrongValueError

LARGE = 1 << 20
"""Elements for which codecs are compared before there are any blocks."""


def _known(name: str) -> str:
    try:
        return parse(name).name
    except ValueError as error:
        raise WrongValueError(
            str(error), 'write one of `shoal list compress`, with its options: "top-k/0.01"'
        ) from error


CodecName = Annotated[str, AfterValidator(_known)]
"""A codec as a message says it: ``"int8"``, ``"top-k/0.01"``, ``"random-k/0.1/plain"``."""


class CodecOptions(registry.Options):
    """Options of a mixing that sends in a codec."""

    codec: CodecName = Field(
        default="none",
        description='The codec of what workers send each other: one of `shoal list compress`, with its options: "int8",'
        ' "top-k/0.01". Set it if links are slow.',
    )


class FeedbackOptions(CodecOptions):
    """The same where what a codec leaves out is sent later."""

    @model_validator(mode="after")
    def _shrinks(self) -> Self:
        if getattr(self, "feedback", True) and parse(self.codec).contraction(LARGE) <= 0:
            why = f"what {self.codec} leaves out would grow without end: it is no codec that shrinks the error"
            raise WrongValueError(why, 'write "sign", or "random-k/RATIO/plain"', key="codec")
        return self


def refuse_coarse(codec: str, *, below: float, why: str, hint: str) -> None:
    """Refuse a codec whose `Codec.contraction` is below `below`.

    Raises:
        WrongValueError: it is, with the reason `why`.
    """
    delta = parse(codec).contraction(LARGE)
    if delta < below:
        raise WrongValueError(
            f"{why}, and {codec} promises to keep {delta:.2g} of a vector's square", hint, key="codec"
        )


class Coded:
    """Vectors of blocks as messages and back, for one peer. `hint`: what helps if there is nothing finite to send."""

    def __init__(self, world: World, codec: Codec, *, hint: str = "lower optimizer.lr") -> None:
        self.world, self.codec, self._hint = world, codec, hint

    def pack(self, block: Block, x: Tensor, t: int) -> Payload:
        """`x`, a vector of `block`, encoded; call it inside a computation.

        Raises:
            Diverged: `x` is not finite.
        """
        body = self.pack_any(block, x, t)
        if not finite(x):  # asked last: on a GPU the answer takes until all of this is done
            me, name = self.world.me, block.spec.name
            raise Diverged(f"peer {me!r} at step {t}: what is to be sent of {name} is not finite; {self._hint}")
        return body

    def pack_any(self, block: Block, x: Tensor, t: int, *part: int) -> Payload:
        """As `pack`, for vectors that may be not finite; what is decoded then is not finite either.

        Args:
            part: which part of the block's vector it is, if not the whole.
        """
        return encode(self.codec, x, self.world.rng("codec", self.world.me, t, *block.key, *part))

    def size(self, numel: int, dtype: torch.dtype) -> Payload:
        """What `pack` makes of `numel` elements, without values: for timing mode."""
        return only_bytes(self.codec.nbytes(numel, dtype.itemsize), self.codec.name)

    def unpack(self, body: Payload, like: Tensor) -> Tensor:
        """What I packed myself, as everybody who receives it decodes it; call it inside a computation."""
        return self.codec.decode(Packet(tuple(part.to(like.device) for part in body.tensors)), like)

    def unpack_from(self, message: Message, like: Tensor, *, finite_only: bool = True) -> Tensor:
        """The vector of a message; call it inside a computation.

        Raises:
            BadMessage: it is in another codec, cannot be decoded, or is not finite.
        """
        body, tag = message.body, message.tag
        try:
            if body.codec != self.codec.name:
                raise ValueError(f"in codec {body.codec}, expected {self.codec.name}")
            got = self.unpack(body, like)
            if finite_only and not finite(got):
                raise ValueError("not finite")
        except ValueError as error:
            raise BadMessage(message.source, tag.step, f"{tag.kind}{tag.part}: {error}") from error
        return got
