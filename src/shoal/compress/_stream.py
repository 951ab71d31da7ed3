"""Error feedback: each message's compression error is added to the next message."""

from __future__ import annotations

import torch
from torch import Generator, Tensor

from shoal.compress._device import at_hand
from shoal.compress._lossy import wide
from shoal.compress._protocol import Codec, Packet
from shoal.errors import UserError
from shoal.tensors.finite import finite


class Stream:
    """Error feedback for one tensor from one sender: sends C(x + e) and keeps e ← x + e − C(x + e).

    The errors telescope: all decoded messages plus `residual` sum to all inputs, so information is delayed but not
    lost. This is valid if receivers accumulate messages (gradients, updates, parameter differences) and x has the same
    meaning in each.

    It is not valid for activations and their gradients, because consecutive micro-batches hold unrelated samples, nor
    for codecs whose `Codec.contraction` is 0, because the residual would grow without bound.

    Source: Seide et al. (Interspeech 2014); Karimireddy et al., Error feedback fixes SignSGD (ICML 2019).
    """

    def __init__(self, codec: Codec) -> None:
        self.codec = codec
        self._residual: Tensor | None = None

    @property
    def residual(self) -> Tensor | None:
        """The unsent error, in the tensor's shape and in float32 or float64; None before the first message.

        Save it in every checkpoint, and set it to resume.
        """
        return self._residual

    @residual.setter
    def residual(self, value: Tensor | None) -> None:
        self._residual = None if value is None else value.detach().clone()

    def encode(self, x: Tensor, generator: Generator | None = None) -> Packet:
        """The packet for `x`; receivers decode it with the codec alone.

        A non-finite `x` decodes to a non-finite tensor and leaves the residual unchanged, so that the receiver skips
        the step and later steps are unaffected.

        Raises:
            UserError: the codec has no contraction for tensors of this size.
        """
        carried = self._current_residual(x)
        wanted = x.detach().to(wide(x.dtype)) + carried
        packet = self.codec.encode(wanted.to(x.dtype), generator)
        missing = wanted - self.codec.decode(packet, x).to(wanted.dtype)
        if not at_hand(x):
            self._residual = torch.where(missing.isfinite().all(), missing, carried)
        elif finite(missing):
            self._residual = missing
        return packet

    def _current_residual(self, x: Tensor) -> Tensor:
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
        self._residual = torch.zeros_like(x, dtype=wide(x.dtype), memory_format=torch.contiguous_format)
        return self._residual
