"""DiLoCo: many local steps, then an outer optimizer step that treats the mean parameter delta as a gradient.

    every H steps   delta = mean_i (theta - x_i);  m <- mu m + delta
                    theta <- theta - eta (delta + mu m);  x_i <- keep x_i + (1 - keep) theta

theta is the shared model, bit-identical on all workers. The inner optimizer is the job's (AdamW in the papers), and its
state stays local; the outer one is SGD with Nesterov momentum. With eta = 1 and mu = 0 it is `local-sgd`.

Streaming DiLoCo staggers the outer steps of `fragments`, overlaps their transfer with `overlap` further steps, and uses
the ``"int4"`` codec; codecs get error feedback in both directions. Fragments consist of buckets, so there must be at
least as many buckets, and all pipeline replicas must be split alike.

With a topology each worker has its own theta and waits only for its partners in round r:
delta_i = theta_i - sum_j W_ij(r) x_j. Over `random-matching` this is NoLoCo. Codecs are then not supported, and the
outer momentum must be lower, or workers diverge even without gradients; such settings are refused.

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
from shoal.mixing._averaging import Averaging, MixingRow
from shoal.mixing._base import options_of
from shoal.mixing._encoding import FeedbackOptions
from shoal.mixing._guard import GuardOptions
from shoal.mixing._protocol import Context, Outer, Traits
from shoal.utils.units import WrongValueError

ANCHOR = "diloco.anchor"
MOMENTUM = "diloco.momentum"
MEAN = "diloco.mean"
KEEP_WITH_OVERLAP = 0.5
"""The default of `keep` with overlap (the paper's alpha)."""


class Options(GuardOptions, FeedbackOptions):
    period: int = Field(
        default=100,
        ge=1,
        description="H, the inner steps between a fragment's outer steps. Raise it if workers wait for the network;"
        " lower it if the loss suffers.",
    )
    outer_lr: float = Field(default=0.7, gt=0, description="Learning rate of the outer optimizer.")
    outer_momentum: float = Field(
        default=0.9,
        ge=0,
        lt=1,
        description="Momentum of the outer optimizer. Lower it if the loss jumps after outer steps.",
    )
    nesterov: bool = Field(default=True, description="Use Nesterov momentum in the outer optimizer.")
    fragments: int | None = Field(
        default=1,
        ge=1,
        description="Parts of the model whose outer steps are staggered. Raise it if the network is mostly idle but too"
        " slow at outer steps.",
    )
    pattern: Literal["strided", "sequential", "even"] = Field(
        default="strided",
        description='How buckets are assigned to fragments: "strided" round-robin, "sequential" in contiguous runs,'
        ' "even" so that fragments have similar sizes.',
    )
    overlap: int = Field(
        default=0,
        ge=0,
        description="Inner steps that overlap the transfer of a fragment's mean. Raise it if workers wait for it.",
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
                f"{self.fragments} fragments cannot be staggered over {self.period} steps",
                "write at most mixing.period",
                key="fragments",
            )
        return self

    @property
    def kept(self) -> float:
        return (KEEP_WITH_OVERLAP if self.overlap else 0.0) if self.keep is None else self.keep


class DiLoCo(Averaging):
    """State per bucket: theta, the outer momentum, the codec's residuals, and any mean that arrived before its outer
    step. That mean cannot be recomputed after a resume, because the residuals have already advanced.
    """

    traits = Traits(
        topology_optional=True,
        lends=True,
        vectors=3,
        reforms=True,
        common=(ANCHOR, MOMENTUM, MEAN),
    )
    kind = Options

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.options = options_of(context, self.kind)
        self._fragment = self._fragments()
        count = max(self._fragment.values(), default=0) + 1
        self._offset = {key: p * self.options.period // count for key, p in self._fragment.items()}
        """Bucket → steps by which its outer steps follow those of fragment 0."""
        self._coded = self.coded_sum(self.options.codec)
        self._opened = False

    def _fragments(self) -> dict[Key, int]:
        """Bucket → fragment number.

        Raises:
            UserError: there are fewer buckets than fragments, or the workers' buckets differ.
        """
        options = self.options
        n = len(self.blocks)
        wanted = min(options.period, n) if options.fragments is None else options.fragments
        if wanted == 1 or n == 0:
            return {block.key: 0 for block in self.blocks}
        if n < wanted:
            problem = f"{n} buckets are too few for this many fragments"
            raise UserError(problem, key="mixing.fragments", value=wanted, hint="lower mixing.bucket")
        if len({block.owners.peers for block in self.blocks}) > 1:
            problem = "the pipeline replicas are split differently, so workers would not agree on the fragments"
            raise UserError(problem, key="mixing.fragments", value=wanted, hint="write 1")
        if options.pattern == "even":
            return _balanced_fragments({block.key: block.nbytes for block in self.blocks}, wanted)
        strided = options.pattern == "strided"
        return {b.key: k % wanted if strided else k * wanted // n for k, b in enumerate(self.blocks)}

    def _due(self, block: Block, t: int) -> bool:
        """Whether a round of `block` ends with step `t`."""
        return t >= 0 and (t + 1 - self._offset[block.key]) % self.options.period == 0

    async def begin(self, t: int) -> int | None:
        if not self._opened:
            await self._open()
        return t

    async def _open(self) -> None:
        """Initialise theta and the outer momentum, unless they were restored from a checkpoint."""
        self._opened = True
        for block in self.blocks:
            if ANCHOR not in block.mixing_state:
                await self.compute("outer", partial(_open, block), 3.0 * block.nbytes)

    async def update(self, block: Block, t: int) -> None:
        await self.step(block, scale=await self.gate.scale(block, t))
        if self._due(block, t):
            self._flight[block.key] = self.world.spawn(await self._start_round(block, t), "outer")
        if self._due(block, t - self.options.overlap):
            await self._finish_round(block)

    async def _start_round(self, block: Block, t: int) -> Coroutine[Any, Any, Tensor]:
        """Snapshot `block`; return a coroutine that computes the pseudo-gradient of the round ending at step `t`."""
        tag = Tag("outer", t, block.key)
        if self.topology is None:
            delta = await self.compute("outer", partial(_delta, block), 3.0 * block.nbytes, timing=block.x)
            return self.average(
                block, block.owners.peers, tag, delta, coded=self._coded, centre=partial(self.last_mean, block)
            )
        own = await self.compute("outer", block.x.clone, 2.0 * block.nbytes, timing=block.x)
        return self._pseudo_gradient(block, tag, self.row(block.owners, t // self.options.period), own)

    def last_mean(self, block: Block) -> Tensor:
        """A moving average of past pseudo-gradients, used as the centre of a robust mean."""
        return block.mixing_state[MOMENTUM] * (1.0 - self.options.outer_momentum)

    async def _pseudo_gradient(self, block: Block, tag: Tag, row: MixingRow, own: Tensor) -> Tensor:
        mixed = await self.exchange(block, tag, row, own)
        return await self.compute("outer", lambda: block.mixing_state[ANCHOR] - mixed, 3.0 * block.nbytes, timing=mixed)

    async def _finish_round(self, block: Block) -> None:
        """Take the outer step of `block` if a mean is pending; in a run's first steps none is."""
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
        """Update and return theta for the pseudo-gradient `mean`, which is overwritten; `block.x` is unchanged."""
        options = self.options
        state = block.mixing_state
        anchor = state[ANCHOR]
        momentum = state[MOMENTUM]
        momentum.mul_(options.outer_momentum).add_(mean)
        step = mean.add_(momentum, alpha=options.outer_momentum) if options.nesterov else momentum
        block.shared_version += 1
        return anchor.sub_(step, alpha=options.outer_lr)

    def merged(self, done: int, peer: Peer) -> int:
        """Up to the last outer step that every fragment has taken."""
        period = self.options.period
        late = self.options.overlap + max(self._offset.values(), default=0)
        return self.reached(max(0, done - late) // period, peer) * period

    def awaited(self, t: int) -> int:
        return min((t + (at - t - 1) % self.options.period for at in self._offset.values()), default=t)

    async def settle(self) -> None:
        """Wait for all means, and store them for their outer steps."""
        for block in self.blocks:
            if block.key in self._flight:
                block.mixing_state[MEAN] = await self._flight[block.key]


def _balanced_fragments(sizes: Mapping[Key, int], count: int) -> dict[Key, int]:
    """Assign buckets, largest first, each to the fragment with the fewest bytes so far."""
    filled = [0] * count
    found = dict[Key, int]()
    for key, size in sorted(sizes.items(), key=lambda each: -each[1]):
        found[key] = min(range(count), key=lambda p: (filled[p], p))
        filled[found[key]] += size
    return found


def _open(block: Block) -> None:
    block.mixing_state[ANCHOR] = block.x.to(block.g.dtype, copy=True)
    block.mixing_state[MOMENTUM] = torch.zeros_like(block.g)


def _delta(block: Block) -> Tensor:
    """This worker's pseudo-gradient, theta - x."""
    return block.mixing_state[ANCHOR] - block.x


def traits(options: Options | None) -> Traits:
    chosen = options or Options()
    outer = Outer(chosen.outer_lr, chosen.outer_momentum, chosen.nesterov)
    return replace(DiLoCo.traits, outer=outer, global_codec=chosen.codec != "none")


def rhythm(options: Options) -> tuple[int, int]:
    return options.period if options.overlap else 0, options.period


kind = "mixing"
strategy = DiLoCo
