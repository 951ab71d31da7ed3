"""The outer step of streamed deltas: Nesterov momentum on the orthogonalised mean delta of a chunk, sent as signs.

    d = orthogonalise(mean);  v <- m v + d;  update = d + m v

Only a chunk's owner knows d and v. Every member estimates v from the updates, by solving for it:

    update = (1 + m) v - m v_before

The estimate has two uses. A new owner begins with it, so the momentum outlasts any change of owners. And members train
at a *lead* of m v from the agreed weights, where the momentum will have taken those when their deltas arrive. Deltas
are measured from there. If the momentum ends, the last lead counts as unsent progress.

What the signs of an update miss is its owner's *residual*, which is added to the next one. It keeps elements without a
gradient in place, such as the embeddings of rare tokens. But it also delays the largest elements, so only a share of it
is kept. The exact v and the residual last for one membership epoch.

Without momentum the step is *plain*: it has d = mean, the whole residual, and no lead.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from shoal.core.state import Block
from shoal.mixing._protocol import Context
from shoal.mixing.deltas.agreed import AGREED
from shoal.mixing.deltas.flat_range import FlatRange
from shoal.mixing.deltas.messages import decode, encode, magnitudes_of
from shoal.mixing.deltas.orthogonalisation import Tiles, flops_per_element, longest_side
from shoal.mixing.deltas.pull import has_muon
from shoal.tensors.finite import finite

VELOCITY = "adaptive.velocity"
"""The key of the estimate of v in `Block.mixing_state`. It may differ between members."""
KEPT = 0.8
KEPT_IN_TILES = 0.4
"""The share of the residual that the orthogonalised step keeps, outside its tiles and in them. An adapter's tiles keep
none: its updates are a step later already, and would overshoot at the highest useful rates. Nor do those of Muon. Both
shares, and the next constant, are tuned like those of `shoal.mixing.deltas.group_rule`."""
RISING_PERIODS = 9
"""Under Muon, the gain of orthogonalisation rises from 1 over a run's first periods. The members' early steps agree, so
their mean is long already."""


class OuterStep:
    """One member's momentum and residuals. Call its methods inside a computation.

    `take` uses no state of the buckets, so it may run while they change.
    """

    def __init__(self, context: Context, momentum: float, period: int) -> None:
        self._momentum = momentum
        self._device = context.world.device
        self.orthogonalises = momentum > 0
        self._estimate_rate = 1 / (1 + momentum)
        is_muon = has_muon(context.blocks)
        self._kept_in_tiles = KEPT_IN_TILES if context.all_weights and not is_muon else 0.0
        self._rising_steps = RISING_PERIODS * period if is_muon else 0
        self._period = period
        self._side = longest_side(period * context.pass_flops)
        specs = [block.spec for block in context.blocks]
        self.flops_per_element = flops_per_element(specs, self._side) if self.orthogonalises else 0.0
        self._velocities: dict[int, Tensor] = {}
        self._residuals: dict[int, Tensor] = {}
        """The first element of an own chunk → its exact v, and its residual."""
        self.plain_until = 0
        """Earlier rounds take the plain mean, and leave the momentum as it is."""

    def prepare(self, blocks: Sequence[Block], own_chunks: Iterable[FlatRange]) -> None:
        for block in blocks:
            if not self._momentum:
                block.mixing_state.pop(VELOCITY, None)
            elif (velocity := block.mixing_state.get(VELOCITY)) is None:
                block.mixing_state[VELOCITY] = torch.zeros_like(block.g, dtype=block.momentum_dtype)
            elif velocity.dtype != block.momentum_dtype:
                block.mixing_state[VELOCITY] = velocity.to(block.momentum_dtype)
        if self._momentum:
            self._velocities = {chunk.start: chunk.stored(chunk.read(VELOCITY)) for chunk in own_chunks if chunk.numel}

    def progress(self, piece: FlatRange) -> Tensor:
        """This member's difference from the agreed weights, without its lead."""
        difference = piece.parameters_less(AGREED)
        return difference.sub_(piece.read(VELOCITY), alpha=self._momentum) if self._momentum else difference

    def take(self, t: int, chunk: FlatRange, mean: Tensor) -> Tensor:
        """The rows of the owner's update in round `t`. `mean` is overwritten."""
        velocity = None
        tiles = None
        if self._has_momentum(t):
            tiles = Tiles(chunk, self._side, self._period)
            tiles.orthogonalise(mean, self._device, t / self._rising_steps if t < self._rising_steps else 1.0)
            velocity = chunk.loaded(self._velocities[chunk.start]).mul_(self._momentum).add_(mean)
            mean.add_(velocity, alpha=self._momentum)
        if (residual := self._residuals.pop(chunk.start, None)) is not None:
            mean.add_(chunk.loaded(residual))
        rows = encode(mean)
        if finite(magnitudes_of(rows, chunk)):
            residual = mean.sub_(decode([(1.0, rows)], chunk))
            if tiles is not None:
                tiles.scale(residual.mul_(KEPT), self._kept_in_tiles / KEPT)
            self._residuals[chunk.start] = chunk.stored(residual)
        elif velocity is not None:
            velocity.zero_()
        if velocity is not None:
            self._velocities[chunk.start] = chunk.stored(velocity)
        return rows

    def follow(self, t: int, piece: FlatRange, update: Tensor) -> Tensor:
        """Estimate v from the `update` of `piece`. Returns that update plus the change of this member's lead."""
        if not self._has_momentum(t):
            return update
        velocity = piece.read(VELOCITY)
        change = (update - velocity).mul_(self._estimate_rate)
        piece.write(VELOCITY, velocity.add_(change))
        return change.mul_(self._momentum).add_(update)

    def _has_momentum(self, t: int) -> bool:
        return self._momentum > 0 and t >= self.plain_until
