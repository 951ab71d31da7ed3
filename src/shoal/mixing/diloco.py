"""Workers train alone for long; what they moved together is the gradient of an outer optimizer (DiLoCo).

    every H steps   delta = mean_i (theta - x_i);  m <- mu m + delta
                    theta <- theta - eta (delta + mu m);  x_i <- theta

theta are the parameters that all agreed on last. The inner optimizer is the job's own (AdamW in the papers), its state
stays with each worker; the outer one is SGD with Nesterov momentum, computed by every worker from the same bits.

Streaming: the blocks fall into fragments, each with an outer step every H steps, in turns, so that never more than a
fragment travels at once. Overlap: the mean of a fragment may travel for `overlap` further steps; what the worker has
learnt meanwhile is kept by a share, x_i <- a x_i + (1 - a) theta.

In a codec C each worker sends C(theta - x_i + e_i), where e_i is what the codec left out before; so does the sum on its
way back (`shoal.mixing._two_hops`). theta stays the same everywhere, to the bit.

With a topology there is no theta that all share. Each worker has its own, and its gradient leads to where those are
whom it meets in round r: delta_i = theta_i - sum_j W_ij(r) x_j. So nobody waits for more than a partner (NoLoCo). The
mean of all theta follows the outer optimizer as before. Too much momentum drives workers apart, however, even if none
learns anything, for who meets others in every round overshoots each time (`shoal.mixing.fit` refuses it).

With H = 1, eta = 1 and mu = 0 it is `all-reduce` for plain SGD; with eta = 1 and mu = 0 `local-sgd`.

Sources: Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language Models", 2023 (algorithm 1);
Douillard et al., "Streaming DiLoCo with overlapping communication", 2025 (algorithm 2); "NoLoCo: No-all-reduce Low
Communication Training Method for Large Models", 2025 (the partners; its outer momentum is not Nesterov's).
"""

from __future__ import annotations

from collections.abc import Coroutine, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Literal

import torch
from pydantic import Field, model_validator
from torch import Tensor

from shoal.core.state import Block
from shoal.core.world import Key, Peer, Tag
from shoal.errors import UserError
from shoal.mixing._averaging import Averaging, Row
from shoal.mixing._base import chosen
from shoal.mixing._encoding import FeedbackOptions
from shoal.mixing._guard import GuardOptions
from shoal.mixing._protocol import Context, Outer, Traits
from shoal.utils.units import WrongValueError

ANCHOR, MOMENTUM, MEAN = "diloco.anchor", "diloco.momentum", "diloco.mean"
KEPT_UNDER_WAY = 0.5
"""Share of its own parameters that a worker keeps where the mean comes late (the paper's alpha)."""


class Options(GuardOptions, FeedbackOptions):
    period: int = Field(
        default=100,
        ge=1,
        description="Inner steps between two outer steps of a fragment. Raise it if workers wait for the network; lower"
        " it if the loss suffers.",
    )
    outer_lr: float = Field(default=0.7, gt=0, description="Learning rate of the outer optimizer.")
    outer_momentum: float = Field(
        default=0.9, ge=0, lt=1, description="Its momentum. Lower it if the loss jumps after outer steps."
    )
    nesterov: bool = Field(default=True, description="Whether that momentum is Nesterov's.")
    fragments: int | None = Field(
        default=1,
        ge=1,
        description="Parts of the model that take their outer steps in turns. Raise it if the network is idle most of"
        " the time and then too slow.",
    )
    pattern: Literal["strided", "sequential", "even"] = Field(
        default="strided",
        description="Which blocks make a fragment: every so many, neighbours, or those that make all about as large.",
    )
    overlap: int = Field(
        default=0,
        ge=0,
        description="Further steps for which a fragment's mean may travel. Raise it if workers wait for it.",
    )
    keep: float | None = Field(
        default=None,
        ge=0,
        lt=1,
        description="Share of its own parameters that a worker keeps at an outer step (default: 0; 0.5 with overlap).",
    )

    @model_validator(mode="after")
    def _fits(self) -> Options:
        if self.overlap >= self.period:
            raise WrongValueError(
                f"the mean must arrive before the next one is sent, after {self.period} steps",
                "write less than mixing.period",
                key="overlap",
            )
        if self.fragments is not None and self.fragments > self.period:
            raise WrongValueError(
                f"{self.fragments} fragments cannot take turns in {self.period} steps",
                "write at most mixing.period",
                key="fragments",
            )
        return self

    @property
    def kept(self) -> float:
        return (KEPT_UNDER_WAY if self.overlap else 0.0) if self.keep is None else self.keep


class DiLoCo(Averaging):
    """State per block: theta, the outer momentum, what a codec has left out, and a mean that has arrived before its
    outer step. It could not be asked for again: by then the codec's error memories have gone on.
    """

    traits = Traits(
        topology_optional=True,
        directed_ok=True,
        lends=True,
        vectors=3,
        reforms=True,
        common=(ANCHOR, MOMENTUM, MEAN),
    )
    kind = Options

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.options = chosen(context, self.kind)
        self._fragment = self._fragments()
        count = max(self._fragment.values(), default=0) + 1
        self._offset = {key: p * self.options.period // count for key, p in self._fragment.items()}
        """Block → how many steps after those of fragment 0 its outer steps come."""
        self._coded = self.coded_sum(self.options.codec)
        self._opened = False

    def _fragments(self) -> dict[Key, int]:
        """Block → the number of its fragment.

        Raises:
            UserError: there are fewer blocks than fragments, or not all workers see the same blocks in the same order.
        """
        options, n = self.options, len(self.blocks)
        wanted = min(options.period, n) if options.fragments is None else options.fragments
        if wanted == 1 or n == 0:
            return {block.key: 0 for block in self.blocks}
        if n < wanted:
            problem = f"{n} blocks cannot make so many fragments"
            raise UserError(problem, key="mixing.fragments", value=wanted, hint="lower mixing.bucket")
        if len({block.owners.peers for block in self.blocks}) > 1:
            problem = "the routes are cut differently, so workers would not agree on what a fragment is"
            raise UserError(problem, key="mixing.fragments", value=wanted, hint="write 1")
        if options.pattern == "even":
            return _packed({block.key: block.nbytes for block in self.blocks}, wanted)
        strided = options.pattern == "strided"
        return {b.key: k % wanted if strided else k * wanted // n for k, b in enumerate(self.blocks)}

    def _due(self, block: Block, t: int) -> bool:
        """An outer step of `block` belongs to what was learnt up to step `t`."""
        return t >= 0 and (t + 1 - self._offset[block.key]) % self.options.period == 0

    async def begin(self, t: int) -> int | None:
        if not self._opened:
            await self._open()
        return t

    async def _open(self) -> None:
        """A run begins: all agree on what they begin with. After a resume theta is there already."""
        self._opened = True
        for block in self.blocks:
            if ANCHOR not in block.mixing_state:
                await self.compute("outer", partial(_open, block), 3.0 * block.nbytes)

    async def update(self, block: Block, t: int) -> None:
        await self.step(block, scale=await self.gate.scale(block, t))
        if self._due(block, t):
            self._flight[block.key] = self.world.spawn(await self._moved(block, t), "outer")
        if self._due(block, t - self.options.overlap):
            await self._arrive(block)

    async def _moved(self, block: Block, t: int) -> Coroutine[Any, Any, Tensor]:
        """What travels of `block` is taken from it when this returns; then it may learn on. It becomes the
        pseudo-gradient of the round that ends with step `t`."""
        tag = Tag("outer", t, block.key)
        if self.topology is None:
            delta = await self.compute("outer", partial(_delta, block), 3.0 * block.nbytes, timing=block.x)
            return self.average(
                block, block.owners.peers, tag, delta, coded=self._coded, centre=partial(self.last_mean, block)
            )
        here = await self.compute("outer", block.x.clone, 2.0 * block.nbytes, timing=block.x)
        return self._meet(block, tag, self.row(block.owners, t // self.options.period), here)

    def last_mean(self, block: Block) -> Tensor:
        """Of what all had moved, in the rounds before, the last one most: where a robust mean looks for the next."""
        return block.mixing_state[MOMENTUM] * (1.0 - self.options.outer_momentum)

    async def _meet(self, block: Block, tag: Tag, row: Row, here: Tensor) -> Tensor:
        there = await self.exchange(block, tag, row, here)
        return await self.compute("outer", lambda: block.mixing_state[ANCHOR] - there, 3.0 * block.nbytes, timing=there)

    async def _arrive(self, block: Block) -> None:
        """The outer step of `block`, if a mean is on its way: in the first steps of a run none is."""
        known = block.mixing_state.pop(MEAN, None)
        if block.key in self._flight:
            known = await self._flight.pop(block.key)
        if known is not None:
            await self.compute("outer", partial(self._outer, block, known), 8.0 * block.nbytes)

    def _outer(self, block: Block, mean: Tensor) -> None:
        """The outer step with the pseudo-gradient `mean`."""
        anchor = self.advance(block, mean)
        kept = self.options.kept
        block.step(torch.lerp(anchor, block.x.to(anchor.dtype), kept) if kept else anchor, 0.0)

    def advance(self, block: Block, mean: Tensor) -> Tensor:
        """Where all agree on being after the outer step with `mean`, which is written; `block.x` stays as it is."""
        options, state = self.options, block.mixing_state
        anchor, momentum = state[ANCHOR], state[MOMENTUM]
        momentum.mul_(options.outer_momentum).add_(mean)
        step = mean.add_(momentum, alpha=options.outer_momentum) if options.nesterov else momentum
        block.met += 1
        return anchor.sub_(step, alpha=options.outer_lr)

    def merged(self, done: int, peer: Peer) -> int:
        """Up to the last outer step that every fragment has taken."""
        period, late = self.options.period, self.options.overlap + max(self._offset.values(), default=0)
        return max(0, (done - late) // period * period)

    def awaited(self, t: int) -> int:
        return min((t + (at - t - 1) % self.options.period for at in self._offset.values()), default=t)

    async def settle(self) -> None:
        """All means have arrived. They are kept for the outer steps that they belong to."""
        for block in self.blocks:
            if block.key in self._flight:
                block.mixing_state[MEAN] = await self._flight[block.key]


def _packed(sizes: Mapping[Key, int], count: int) -> dict[Key, int]:
    """The largest first, each into the fragment that has the fewest bytes so far."""
    filled, found = [0] * count, dict[Key, int]()
    for key, size in sorted(sizes.items(), key=lambda each: -each[1]):
        found[key] = min(range(count), key=lambda p: (filled[p], p))
        filled[found[key]] += size
    return found


def _open(block: Block) -> None:
    block.mixing_state[ANCHOR] = block.x.to(block.g.dtype, copy=True)
    block.mixing_state[MOMENTUM] = torch.zeros_like(block.g)


def _delta(block: Block) -> Tensor:
    """The pseudo-gradient: where all were, minus where I am."""
    return block.mixing_state[ANCHOR] - block.x


def traits(options: Options | None) -> Traits:
    chosen = options or Options()
    return replace(DiLoCo.traits, outer=Outer(chosen.outer_lr, chosen.outer_momentum, chosen.nesterov))


def rhythm(options: Options) -> tuple[int, int]:
    return options.period if options.overlap else 0, options.period


strategy = DiLoCo
