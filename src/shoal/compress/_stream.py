"""Error feedback: what one message of a stream leaves out, the next one makes up for."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Generator, Tensor

from shoal.compress._device import at_hand
from shoal.compress._lossy import wide
from shoal.compress._protocol import Codec, Packet
from shoal.errors import UserError
from shoal.utils.finite import finite

Shape = tuple[int, ...]


class Stream:
    """The messages about one named tensor, from one sender: sends C(x + e) and keeps e ← x + e − C(x + e).

    The errors telescope: the sum of all that was decoded, plus `residual`, is the sum of all that was to be sent, so
    nothing is lost, only late. That is sound where receivers *add up* what arrives, as they do gradients, updates and
    differences of parameters, and where x keeps its meaning from message to message.

    It is not sound for activations and their gradients: consecutive micro-batches are of different samples, and what is
    missing in one would be added to another that it has nothing to do with. They are encoded without memory. Nor is it
    for codecs without contraction (`Codec.contraction` 0), whose residual would grow without end.

    Args:
        name: of the tensor, for messages.
        on_reset: called with name, old and new shape when the tensor changed its shape and the residual was dropped.

    Source: Seide et al. (Interspeech 2014); Karimireddy et al., Error feedback fixes SignSGD (ICML 2019).
    """

    def __init__(
        self, codec: Codec, name: str = "", *, on_reset: Callable[[str, Shape, Shape], None] | None = None
    ) -> None:
        self.codec, self.name = codec, name
        self._on_reset = on_reset
        self._residual: Tensor | None = None

    @property
    def residual(self) -> Tensor | None:
        """What is still to be sent, of the tensor's shape, in float32 or float64; None before the first message.

        It belongs into every checkpoint; set it to go on from one.
        """
        return self._residual

    @residual.setter
    def residual(self, value: Tensor | None) -> None:
        self._residual = None if value is None else value.detach().clone()

    def encode(self, x: Tensor, generator: Generator | None = None) -> Packet:
        """The packet for `x`; receivers decode it with the codec alone.

        If `x` is not finite, neither is what is decoded, and the residual stays as it was: whoever receives it refuses
        the step, and the next one must not suffer.

        Raises:
            UserError: the codec has no contraction for tensors of this size.
        """
        carried = self._carried(x)
        wanted = x.detach().to(wide(x.dtype)) + carried
        packet = self.codec.encode(wanted.to(x.dtype), generator)
        missing = wanted - self.codec.decode(packet, x).to(wanted.dtype)
        if not at_hand(x):
            self._residual = torch.where(missing.isfinite().all(), missing, carried)
        elif finite(missing):
            self._residual = missing
        return packet

    def _carried(self, x: Tensor) -> Tensor:
        """The residual for a tensor like `x`: zeros at first, and after a change of shape."""
        old = self._residual
        if old is not None and old.shape == x.shape:
            return old.to(x.device, wide(x.dtype))
        if self.codec.contraction(x.numel()) <= 0:
            raise UserError(
                f"error feedback with {self.codec.name} would not converge",
                key="compress",
                hint='for random-k write scale = "plain"; else choose a codec that shrinks the error',
            )
        if old is not None and self._on_reset is not None:
            self._on_reset(self.name, tuple(old.shape), tuple(x.shape))
        self._residual = torch.zeros_like(x, dtype=wide(x.dtype), memory_format=torch.contiguous_format)
        return self._residual
