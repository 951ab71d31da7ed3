"""The outer step of streamed deltas: Nesterov momentum on the orthogonalised mean delta of a chunk, sent as signs.

    d = orthogonalise(mean);  v <- m v + d;  update = v + (1 + c) m (v - v_before)

Without *damping*, c = 0, the update is Nesterov's d + m v. Damping makes it follow a change of d sooner.

Only a chunk's owner knows d and v. Every member estimates v from the updates, by solving the last equation for it. The
estimate has two uses. A new owner begins with it, so the momentum outlasts any change of owners. And members train at a
*lead* of m v from the agreed weights, where the momentum will have taken those when their deltas arrive. Deltas are
measured from there. If the momentum ends, the last lead counts as unsent progress.

What the signs of an update miss is its owner's *residual*, which is added to the next one. It keeps elements without a
gradient in place, such as the embeddings of rare tokens. But it also delays the largest elements, so only a share of it
is kept. That delay arises because signs shorten an update, as well as adding noise to it. In Muon's tiles the residual
is only the noise, and their gain makes up for the rest. The exact v and the residual last for one membership epoch.

Without momentum the step is *plain*: it has d = mean, the whole residual, and no lead.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from math import pi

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
"""The share of the residual that the orthogonalised step keeps outside its tiles. This module's constants are tuned
like those of `shoal.mixing.deltas.group_rule`."""
SIGNS_SHARE = 2 / pi
"""The share of a normally distributed vector that its signs carry."""
RISING_PERIODS = 9
"""Under Muon, the gain of orthogonalisation rises from 1 over a run's first periods. The members' early steps agree, so
their mean is long already."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Tuning:
    """The settings of the orthogonalised step for one kind of job.

    Args:
        kept_in_tiles: the share of the residual that they keep.
        expected_share: the share of a tile's update from which its residual is measured.
        is_balanced: a tile's rows and columns are `balanced` before it is orthogonalised.
    """

    kept_in_tiles: float
    expected_share: float = 1.0
    damping: float = 0.0
    is_balanced: bool = False


ADAPTER = Tuning(kept_in_tiles=0.0)
"""An adapter's updates are a step later already. With a residual they would overshoot at the highest useful rates."""
ALL_WEIGHTS = Tuning(kept_in_tiles=0.4)
ALL_WEIGHTS_WITH_MUON = Tuning(kept_in_tiles=0.5, expected_share=SIGNS_SHARE, damping=0.5, is_balanced=True)
"""In plain torch, against no residual, damping or balancing, it lowers the loss of eight members by 0.015 in 486 steps
(0.1 M parameters, five seeds). In runs two and four times as long it makes no difference (three and two seeds)."""


class OuterStep:
    """One member's momentum and residuals. Call its methods inside a computation.

    `take` uses no state of the buckets, so it may run while they change.
    """

    def __init__(self, context: Context, momentum: float, period: int) -> None:
        self._momentum = momentum
        self._device = context.world.device
        self.orthogonalises = momentum > 0
        is_muon = has_muon(context.blocks)
        self._tuning = ADAPTER
        if context.all_weights:
            self._tuning = ALL_WEIGHTS_WITH_MUON if is_muon else ALL_WEIGHTS
        self._estimate_rate = 1 / (1 + (1 + self._tuning.damping) * momentum)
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
        tuning = self._tuning
        velocity = None
        tiles = None
        if self._has_momentum(t):
            tiles = Tiles(chunk, self._side, self._period, is_balanced=tuning.is_balanced)
            tiles.orthogonalise(mean, self._device, t / self._rising_steps if t < self._rising_steps else 1.0)
            velocity = chunk.loaded(self._velocities[chunk.start]).mul_(self._momentum).add_(mean)
            mean.mul_(1 + tuning.damping).add_(velocity, alpha=self._momentum - tuning.damping * (1 - self._momentum))
        if (residual := self._residuals.pop(chunk.start, None)) is not None:
            mean.add_(chunk.loaded(residual))
        rows = encode(mean)
        if finite(magnitudes_of(rows, chunk)):
            if tiles is not None:
                tiles.scale(mean, tuning.expected_share)
            residual = mean.sub_(decode([(1.0, rows)], chunk))
            if tiles is not None:
                tiles.scale(residual.mul_(KEPT), tuning.kept_in_tiles / KEPT)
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
