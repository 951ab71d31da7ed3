"""0/1 Adam: 1-bit Adam with increasingly rare variance updates and synchronisations.

    m <- b1 m + (1 - b1) g;   x <- x - lr m / (sqrt(v) + eps);   u <- u + lr m                              every step
    steps T_v:  v <- b2 v + (1 - b2) gbar²,  gbar the exact mean of all gradients, before the step
    steps T_u:  U = mean over workers of C(u + e), compressed again on the second hop;
                m <- U / sum of lr;   x <- x_0 - U / (sqrt(v) + eps);   u <- 0                x_0: x at the last T_u

The interval of T_v doubles after every `kappa` updates, and they end at step `freeze`. T_u is every step until then;
afterwards its interval doubles every `double_every` steps, up to `longest`. Replicas are bit-identical after each T_u.
Without a codec, and with both at every step, this is data-parallel AdamW without bias correction.

That rule diverges without a long warm-up, because the first signs are divided by a variance near zero. Before the
freeze it therefore follows the authors' code in DeepSpeed instead: m gets gbar on the steps T_v and the compressed mean
gradient on the others, and the residuals are cleared at the freeze.

The requirements and limits of `one-bit-adam` apply, and u and x_0 take two more vectors of memory.

Source: Lu et al., "Maximizing Communication Efficiency for Large-scale Training via 0/1 Adam",
ICLR 2023 (algorithm 1).
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

import torch
from pydantic import Field
from torch import Tensor

from shoal.core.state import Block
from shoal.mixing._base import options_of
from shoal.mixing._protocol import Context, Traits
from shoal.mixing._two_hops import SERVER_RESIDUAL, WORKER_RESIDUAL
from shoal.systems.shared.compressed_adam import BuiltInAdam, BuiltInAdamOptions, M

U = "adam.u"
START = "adam.start"
RATES = "adam.rates"


class Options(BuiltInAdamOptions):
    freeze: int = Field(
        default=100,
        ge=1,
        description="The step from which the variance is frozen and synchronisations become rarer; use the end of the"
        " learning-rate warm-up. Raise it if the loss jumps there.",
    )
    kappa: int = Field(
        default=16,
        ge=1,
        description="Updates of the variance before their interval doubles. Raise it if the loss suffers.",
    )
    double_every: int = Field(
        default=1000, ge=1, description="Steps after which the sync interval doubles. Raise it if workers drift apart."
    )
    longest: int = Field(
        default=16, ge=1, description="Most steps between synchronisations; 1 synchronises at every step."
    )


def variance_steps(kappa: int, freeze: int) -> Iterator[int]:
    """T_v: the first `kappa` at intervals of 1, as many at 2, 4, …, all below `freeze`."""
    t = count = 0
    while t < freeze:
        yield t
        count += 1
        t += 2 ** ((count - 1) // kappa)


def sync_steps(freeze: int, double_every: int, longest: int) -> Iterator[int]:
    """T_u, an infinite sequence."""
    t = 0
    while True:
        yield t
        t += 1 if t < freeze else min(longest, 2 ** min((t - freeze) // double_every, 60))


class StepSet:
    """A membership test on an ascending sequence of steps. Queries must not decrease."""

    def __init__(self, steps: Iterator[int]) -> None:
        self._steps = steps
        self._at = -1

    def __contains__(self, t: int) -> bool:
        while self._at < t and (following := next(self._steps, None)) is not None:
            self._at = following
        return self._at == t


class ZeroOneAdam(BuiltInAdam):
    traits = Traits(owns_optimizer=True, lends=True, vectors=4)  # excludes m and v, which replace the optimizer's own

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        options = options_of(context, Options)
        self.variance = StepSet(variance_steps(options.kappa, options.freeze))
        self.syncs = StepSet(sync_steps(options.freeze, options.double_every, options.longest))
        self._freeze = options.freeze

    async def update(self, block: Block, t: int) -> None:
        scale = await self.gate.scale(block, t)
        await (self._with_gradients if t < self._freeze else self._with_updates)(block, scale, t)

    async def _with_gradients(self, block: Block, scale: float, t: int) -> None:
        exact = t in self.variance
        own = partial(_local_gradient, block, scale)
        total = await self.world.run(own, self.work(block, "gradient", vectors=2), timing=block.g)
        await (self.sum_exactly(block, total, t) if exact else self.mean_of(block, total, t, kind="momentum"))
        await self.world.run(partial(self._step, block, total, t, exact=exact), self.work(block))

    def _step(self, block: Block, total: Tensor, t: int, *, exact: bool) -> None:
        """A step with the sum of all workers' gradients, which updates the variance if it is `exact`."""
        mean = total.div_(len(block.owners.peers))
        if exact:
            self.update_variance(block, mean)
        m = self.update_momentum(block, mean)
        block.step(base=self.step_by(block, block.x.to(m.dtype), m, rate=block.lr, decay=block.lr), scale=0.0)
        state = block.mixing_state
        state.pop(START, None)  # out of date, if a loaded checkpoint has it
        if t + 1 == self._freeze:  # from now on the residuals are those of updates
            for name in {WORKER_RESIDUAL, SERVER_RESIDUAL} & state.keys():
                state[name].zero_()

    async def _with_updates(self, block: Block, scale: float, t: int) -> None:
        if t not in self.syncs:
            await self.world.run(partial(self._local_step, block, scale), self.work(block))
            return
        gather = partial(self._accumulate, block, scale)
        u = await self.world.run(gather, self.work(block, "momentum", vectors=6), timing=block.g)
        await self.mean_of(block, u, t, kind="momentum")
        await self.world.run(partial(self._synchronise, block, u), self.work(block))

    def _accumulate(self, block: Block, scale: float) -> Tensor:
        """Update m, add it to u, and return a copy of u."""
        state = block.mixing_state
        if START not in state:
            state[START] = block.x.to(block.g.dtype, copy=True)
            state[RATES] = torch.zeros((), dtype=torch.float64)
        m = self.moment(block, M).copy_(self.momentum(block, scale))
        state[RATES] += block.lr
        return self.moment(block, U).add_(m, alpha=block.lr).clone()

    def _local_step(self, block: Block, scale: float) -> None:
        self._accumulate(block, scale)
        start = block.x.to(block.g.dtype)
        block.step(base=self.step_by(block, start, self.moment(block, M), rate=block.lr, decay=block.lr), scale=0.0)

    def _synchronise(self, block: Block, total: Tensor) -> None:
        """Step from x_0 by the mean of all workers' u, replacing the local steps since then."""
        state = block.mixing_state
        rates = float(block.mixing_state[RATES])
        mean = total.div_(len(block.owners.peers))
        moved = self.step_by(block, state[START], mean, rate=1.0, decay=rates)
        if rates:
            state[M].copy_(mean).div_(rates)
        state[START].copy_(moved)
        state[U].zero_()
        state[RATES].zero_()
        block.step(base=moved, scale=0.0)


def _local_gradient(block: Block, scale: float) -> Tensor:
    """The clipped local gradient; zero if it is skipped."""
    return torch.zeros_like(block.g) if scale == 0.0 else block.g * scale


def rhythm(options: Options) -> tuple[int, int]:
    doublings = (options.longest - 1).bit_length()
    return options.freeze + doublings * options.double_every, options.longest


kind = "mixing"
strategy = ZeroOneAdam
