"""The outer step of streamed deltas: Nesterov momentum on the mean delta of a chunk, sent with error feedback.

    v <- m v + mean;  update = mean + m v

Only a chunk's owner knows the mean. While that is steady the update equals v, so every other member estimates v by a
moving average of the updates, in which the errors of their signs cancel. The momentum therefore outlasts any change of
owners. An owner's residual lasts for one membership epoch.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from shoal.core.state import Block
from shoal.mixing._delta_messages import decode, encode, magnitudes_of
from shoal.mixing._flat import FlatRange
from shoal.utils.finite import finite

VELOCITY = "adaptive.velocity"
"""The key of v in `Block.mixing_state`. It differs between members."""


class OuterStep:
    """One member's momentum and residuals. Call its methods inside a computation."""

    def __init__(self, momentum: float) -> None:
        self._momentum = momentum
        self._residuals: dict[int, Tensor] = {}
        """The first element of an own chunk → what the signs of its updates have missed."""
        self.plain_until = 0
        """Earlier rounds take the plain mean, and leave the momentum as it is."""

    def prepare(self, blocks: Sequence[Block]) -> None:
        for block in blocks:
            if not self._momentum:
                block.mixing_state.pop(VELOCITY, None)
            elif VELOCITY not in block.mixing_state:
                block.mixing_state[VELOCITY] = torch.zeros(block.numel, dtype=block.g.dtype, device=block.g.device)

    def take(self, t: int, chunk: FlatRange, mean: Tensor) -> Tensor:
        """The rows of the owner's update in round `t`. `mean` is overwritten."""
        velocity = None
        if self._has_momentum(t):
            velocity = chunk.read(VELOCITY).mul_(self._momentum).add_(mean)
            mean.add_(velocity, alpha=self._momentum)
        if (residual := self._residuals.pop(chunk.start, None)) is not None:
            mean.add_(residual)
        rows = encode(mean)
        is_finite = finite(magnitudes_of(rows, chunk))
        if is_finite:
            self._residuals[chunk.start] = mean.sub_(decode([(1.0, rows)], chunk))
        if velocity is not None:
            chunk.write(VELOCITY, velocity if is_finite else velocity.zero_())
        return rows

    def follow(self, t: int, piece: FlatRange, update: Tensor, own: slice | None) -> None:
        """Follow the momentum of the other owners of `piece`, whose `update` is being applied."""
        if not self._has_momentum(t):
            return
        before = piece.read(VELOCITY)
        velocity = before.lerp(update, 1 - self._momentum)
        if own is not None:
            velocity[own] = before[own]
        piece.write(VELOCITY, velocity)

    def _has_momentum(self, t: int) -> bool:
        return self._momentum > 0 and t >= self.plain_until
