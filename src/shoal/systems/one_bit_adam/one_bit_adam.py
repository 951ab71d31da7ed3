"""1-bit Adam: after a warm-up Adam's variance is frozen, and momenta are sent as signs with error feedback.

    t < freeze:   g = mean of all gradients;  m <- b1 m + (1 - b1) g;  v <- b2 v + (1 - b2) g²
    t >= freeze:  m <- mean over workers of C(b1 m + (1 - b1) g_i + e_i), compressed again on the second hop
    always:       x <- x - lr m / (sqrt(v) + eps) - lr · weight decay · x

Adam's step is not linear in the gradient, so compressing gradients breaks it; with v frozen it is linear. Replicas stay
bit-identical. The algorithm is itself an AdamW, without bias correction as published: ``optimizer.name`` must be
``"adamw"``, whose `lr`, `weight_decay`, `clip`, `betas` and `eps` it uses. It keeps m, v and two residuals, and cannot
be switched on in mid-run.

After the freeze each worker clips by its own gradient's norm, and drops a non-finite gradient. An unused parameter
counts as having a zero gradient, and an element without any gradient before the freeze is never updated by m.

Source: Tang et al., "1-bit Adam: Communication Efficient Large-Scale
Training with Adam's Convergence Speed", ICML 2021.
"""

from __future__ import annotations

from functools import partial

from pydantic import Field
from torch import Tensor

from shoal.core.state import Block
from shoal.mixing._base import options_of
from shoal.mixing._protocol import Context, Traits
from shoal.systems.shared.compressed_adam import BuiltInAdam, BuiltInAdamOptions, M


class Options(BuiltInAdamOptions):
    freeze: int = Field(
        default=100,
        ge=1,
        description="Steps of Adam with exact gradients before the variance is frozen; use about a sixth of the run."
        " Raise it if the loss jumps there.",
    )


class OneBitAdam(BuiltInAdam):
    # `vectors` excludes m and v, which replace the optimizer's own
    traits = Traits(owns_optimizer=True, lends=True, replicas_equal=True, vectors=2)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.freeze = options_of(context, Options).freeze

    async def update(self, block: Block, t: int) -> None:
        if t < self.freeze:
            await self.sum_exactly(block, block.wire, t)
            scale = await self.gate.scale(block, t)
            await self.world.run(partial(self._warm, block, scale), self.work(block))
        else:
            scale = await self.gate.scale(block, t)
            momentum = partial(self.momentum, block, scale)
            m = await self.world.run(momentum, self.work(block, "momentum", vectors=4), timing=block.g)
            await self.mean_of(block, m, t, kind="momentum")
            await self.world.run(partial(self._frozen, block, m), self.work(block))

    def _warm(self, block: Block, scale: float) -> None:
        """A warm-up step with the summed gradient in `block.g`; all workers skip it if that is not finite."""
        if scale == 0.0:
            block.step(scale=0.0)
            return
        share = scale / len(block.owners.peers)
        self.update_variance(block, block.g * share)
        self._step(block, self.momentum(block, share))

    def _frozen(self, block: Block, total: Tensor) -> None:
        """A step with the sum of all workers' momenta."""
        self._step(block, total.div_(len(block.owners.peers)))

    def _step(self, block: Block, mean: Tensor) -> None:
        m = self.moment(block, M).copy_(mean)
        moved = self.step_by(block, block.x.to(m.dtype), m, rate=block.lr, decay=block.lr)
        block.step(base=moved, scale=0.0)


def rhythm(options: Options) -> tuple[int, int]:
    return options.freeze, 1


kind = "mixing"
strategy = OneBitAdam
