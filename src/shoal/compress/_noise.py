"""Chooses for each gradient between stages the fewest bits that leave it intact.

The norm of a codec's error hides what matters. Adam scales each row of a weight's gradient by its own size, so a small
channel counts as much as a large one, and a token that is predicted well still has a gradient of its own. The error is
therefore measured for each channel and each token, relative to its own size.
"""

from __future__ import annotations

import torch
from torch import Tensor

from shoal.compress._protocol import Codec, Packet
from shoal.compress.rotated import Options, Rotated

MOST_NOISE = 0.1
"""The largest acceptable `noise_share`. With 4 bits, SmolLM2-135M and distilgpt2 have 0.01 to 0.02, and up to 0.09 if
only one token has a target."""
_CODECS = tuple(Rotated(Options(bits=bits)) for bits in (4, 6, 8))


def noise_share(exact: Tensor, decoded: Tensor) -> float:
    """The error's share in the energy of signal and error: its mean over the channels or the tokens, whichever is
    larger. It is 0 for a tensor that is zero or not finite."""
    signal = torch.atleast_2d(exact).flatten(0, -2).float()
    largest = signal.abs().max()  # squares of small gradients would underflow
    errors = (decoded.reshape(signal.shape) - signal).div_(largest).square_()
    energies = (signal / largest).square_().add_(errors)
    shares = [(errors.sum(dim) / energies.sum(dim)).nanmean() for dim in (0, 1)]
    return float(torch.maximum(*shares).nan_to_num(0.0))


def encode_gradient(gradient: Tensor, planned: Codec) -> tuple[Codec, Packet] | None:
    """The first `rotated` codec, from the `planned` one on, whose noise is acceptable, and its packet; None if the
    gradient must travel exactly. Any other planned codec is meant for the link's activations, and counts as 4 bits."""
    least_bits = planned.bits if isinstance(planned, Rotated) else 0
    for codec in _CODECS:
        if codec.bits >= least_bits:
            packet = codec.encode(gradient)
            if not gradient.numel() or noise_share(gradient, codec.decode(packet, gradient)) <= MOST_NOISE:
                return codec, packet
    return None
