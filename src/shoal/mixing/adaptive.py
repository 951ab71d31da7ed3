"""What `mixing.policy` runs under `shoal host`: exact gradients down to a fraction of a bit, as the links allow.

There is no need to name it; set the policy. Whenever its members, their speeds or their links change, an elastic run
chooses this algorithm's options. An option that the job sets is fixed, and `codec`, `hops` or `late` keep it from
choosing a `period`. Members without samples are not waited for. With fixed membership the defaults apply: exact
gradients, summed in two hops. In an elastic run, a machine sums its devices' gradients before it sends them to others.

The dense gradient of a large tied embedding is sent as soon as the output head has computed it, and the few rows of the
lookups follow uncompressed.

With `late`, the sum of step t is sent while step t + 1 is computed, as in `delayed-gradient-averaging`:

    y(t+1)   = y(t) + local step with the mean gradient of step t       equal on all members
    x_i(t+1) = y(t) + local step with member i's own gradient of t      used by its next pass

Evaluations, checkpoints and membership changes wait for the sum in flight, and a failure returns to y and repeats the
step. They therefore see equal replicas, and every sample counts once.

With a `period` H, members take local steps and stream their deltas, at 1.06 / H bits per parameter and step. All hold
the same agreed weights a, which are the run's model. After each step a member sends the signs of one H-th of its
difference from them. Two to four steps later their mean is applied, weighted by the members' samples:

    s_i = sign(x_i - a);  m = sum_i (b_i / B) s_i;  a <- a + u;  x_i <- x_i + u - s_i

Two machines send their signs to each other, and u = m. From three on, each chunk has an owner, which receives its
signs and sends the signs of the update to all, so that a member's traffic does not grow with the group. If the chunks
are tiny, two steps' parts travel together. The update has Nesterov `momentum` μ, and the owner keeps what its signs
miss:

    d = orthogonalise(m);  v <- μ v + d;  u = sign(d + μ v + what was missed)

Under momentum, `orthogonalise` gives the owner's rows of each linear layer equal singular values, twice their root mean
square. Under Muon that factor rises from 1 over nine periods, to as much as 2.7 if they are long, and to 1.5 for the
head. Of what the signs miss, 80 % is kept outside those rows. With all weights the delay is at most three steps, and
40 % is kept in them. Muon on all weights keeps half of the signs' noise there instead. It also balances rows and
columns before it orthogonalises them, and adds μ / 2 times the change of v to the update. Members train at a + μ v,
where the agreed weights will be when their deltas arrive, and measure those from there. They estimate v from the
updates.

What a member's signs miss stays in x_i - a, and is sent later. A member without samples only applies the updates. Each
member keeps its own optimizer state. Adam divides by the gradient's magnitude, which has more noise on b_i samples than
on all B. Its learning rate is therefore multiplied by (1 - μ) √(1/3 + 2/3 B / b_i), but at most by 2, and under
momentum its first beta is at most 0.5. Muon's momentum is then at most 0.8, and its rate decays by a fifth less. Its
embedding and head move 3 % of the way back to a + μ v in each step. SGD needs no such correction.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Annotated, Literal, Self

import torch
from pydantic import Field, model_validator
from torch import Tensor

from shoal.compress import parse
from shoal.core.state import Block
from shoal.core.world import Key, Task
from shoal.mixing._base import BaseMixing, options_of, update_work
from shoal.mixing._encoding import CodecName, FeedbackOptions
from shoal.mixing._lookups import add_lookups, sends_head_early
from shoal.mixing._machines import MachineSum
from shoal.mixing._protocol import Context, Mixing, Traits
from shoal.mixing._spares import Spares, window_of
from shoal.mixing._two_hops import CompressedSum, OneHopSum
from shoal.mixing.deltas.agreed import AGREED, OVERLAP
from shoal.mixing.deltas.streaming import LEAN_BYTES, StreamedDeltas
from shoal.tensors.finite import finite
from shoal.utils.units import WrongValueError


class Options(FeedbackOptions):
    codec: CodecName = Field(
        default="none",
        description='Codec for gradients, with error feedback. If unset, an elastic run chooses "none", "int8" or'
        ' "int4".',
    )
    hops: Literal[1, 2] = Field(
        default=2,
        description="1: every member sends its whole gradient or delta to all others. 2: each sums one chunk, which"
        " takes fewer bytes and one more latency. If unset, an elastic run chooses the faster for gradients, and two"
        " hops for the deltas of three or more machines.",
    )
    late: bool = Field(
        default=False,
        description="Apply the mean gradient one step late, overlapping its transfer with the next step. If unset, an"
        " elastic run does so when steps would otherwise wait for the network.",
    )
    period: int = Field(
        default=0,
        ge=0,
        description="H: take local steps, and send the signs of one H-th of the deltas after each. 0 sums gradients"
        " instead. If unset, an elastic run chooses the shortest period that its links carry.",
    )
    momentum: float = Field(
        default=0.0,
        ge=0,
        lt=1,
        description="With a period: the Nesterov momentum of the outer step. If unset, an elastic run chooses it from"
        " the size of its group.",
    )
    owners: dict[str, Annotated[int, Field(ge=1)]] = Field(
        default_factory=dict[str, int],
        description="With a period: worker → the relative size of the chunk whose deltas it averages. Those that it"
        " omits own none; if it is empty, all own equal chunks. If unset, an elastic run sizes them by the uplinks.",
    )

    @model_validator(mode="after")
    def _has_one_method(self) -> Self:
        if self.period and (self.codec != "none" or self.late):
            raise WrongValueError("codec and late apply only to gradients", "leave them out, or write 0", key="period")
        if (self.momentum or self.owners) and not self.period:
            key = "momentum" if self.momentum else "owners"
            raise WrongValueError("it applies only to local steps", "set a period as well", key=key)
        if self.momentum and self.hops == 1:
            raise WrongValueError("only the owners of chunks apply it", "leave out hops", key="momentum")
        return self


class Adaptive(BaseMixing):
    """Synchronous data parallelism in which members without samples are not waited for."""

    traits = Traits(replicas_equal=True, gradients=True, reforms=True, forgets=True, vectors=4, lean_bytes=LEAN_BYTES)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        options = options_of(context, Options)
        codec = parse(options.codec)
        contributors = len(self.world.peers) - len(context.idle)
        sizes = {block: codec.nbytes(block.numel, block.g.element_size()) for block in self.blocks}
        early = any(sends_head_early(block.spec, nbytes, contributors) for block, nbytes in sizes.items())
        self.traits = replace(self.traits, lags=options.late, early_head=early and not options.late)
        received = sum(sizes.values()) * (contributors if options.hops == 1 else 1)
        self.spare_window = window_of(received)
        """The steps by which a member without samples may lag."""
        self._spares = Spares(self.world, context.idle, window=self.spare_window)
        workers = [peer for peer in self.world.peers if peer not in context.idle]
        are_replicas = all(block.owners.peers == self.world.peers for block in self.blocks)
        self._machine = MachineSum(self.world, workers, context.machines if are_replicas else {})
        self._sum = (OneHopSum if options.hops == 1 else CompressedSum)(
            self.world, codec, feedback=True, spares=self._spares, followers=self._machine.followers
        )
        self._head_sums: dict[Key, Task[Tensor]] = {}
        self._agreed: dict[Key, Tensor] = {}
        """y, while the bucket's parameters are one step ahead of it."""
        self._rate: dict[Key, float] = {}
        """The learning rate of the step whose sum is not applied yet."""
        self._arrived: dict[Key, tuple[int, Tensor]] = {}
        """Bucket → a step, and its sum that is not applied yet."""
        self._free: dict[Key, Tensor] = {}
        """Buffers of applied sums. They are reused, because on a CPU new memory costs more than a copy."""
        self._sent_at: dict[Key, int] = {}
        """Bucket → the step of its latest sum."""
        self._first: int | None = None
        self._last = 0
        self._scale = 0.0
        """The latest clipping factor; no step ahead is taken before there is one."""

    async def begin(self, t: int) -> int:
        if self._first is None:
            self._first = t
        self._last = t
        return t

    def agreed(self, block: Block) -> Tensor:
        """y, which differs from the bucket's parameters only with `late`."""
        return self._agreed.get(block.key, block.x).detach()

    def sum_head(self, block: Block, t: int) -> None:
        self._head_sums[block.key] = self.world.spawn(self._reduce(block, block.wire, t), "reduce")

    async def update(self, block: Block, t: int) -> None:
        if not self.traits.lags:
            if block.key in self._head_sums:
                await add_lookups(self.world, block, t, self._spares, self._head_sums.pop(block.key))
            else:
                await self._reduce(block, block.wire, t)
            await self.clip_and_step(block, t)
            return
        flight = self._flight.pop(block.key, None)
        total = None if flight is None else await flight
        local_gradient = await self.compute(
            "swap", partial(self._copy, block), 2.0 * block.wire_nbytes, timing=block.wire
        )
        self._flight[block.key] = self.world.spawn(self._reduce(block, local_gradient, t), "reduce")
        self._sent_at[block.key] = t
        if total is not None:
            await self._clip(block, total, t - 1)
        await self.world.run(partial(self._step_ahead, block), update_work([block], steps=2, vectors=4.0))
        self.guard.flush()

    async def end(self, t: int) -> None:
        await self._spares.end(t)

    async def settle(self) -> None:
        """Apply the sums in flight."""
        for task in [self.world.spawn(self._drain(block), "update") for block in self.blocks if self._flight]:
            await task
        self._free.clear()

    async def leave(self) -> None:
        await self.settle()
        await self._spares.leave()

    async def decide(self, t: int) -> None:
        async def clip(block: Block) -> None:
            if block.key in self._flight and self._sent_at[block.key] == t:  # otherwise `update` has taken it
                await self._clip(block, await self._flight.pop(block.key), t)

        for task in [self.world.spawn(clip(block), "update") for block in self.blocks]:
            await task

    async def rewind(self, t: int) -> int:
        decided = self.gate.decided
        done = t if self._first is None else self._first
        if decided:
            done = decided[0] + 1

        def back(block: Block) -> None:
            block.drop()
            if decided is not None and block.key in self._arrived and self._arrived[block.key][0] == decided[0]:
                self._apply(block, decided[1])
            block.step(self._agreed.pop(block.key, None), 0.0)

        for block in self.blocks:
            await self.compute("recover", partial(back, block), block.update_bytes)
        return done

    async def _reduce(self, block: Block, wire: Tensor, t: int) -> Tensor:
        if self.world.me in self._machine.followers:
            await self._machine.follow(block, wire, t)
            return wire
        await self._machine.collect(block, wire, t)
        await self._sum(block, wire[: block.numel], t, kind="reduce", tail=wire[block.numel :])
        await self._machine.distribute(block, wire, t)
        return wire

    async def _drain(self, block: Block) -> None:
        await self._clip(block, await self._flight.pop(block.key), self._last)
        await self.compute("update", partial(self._apply, block, self._scale), block.update_bytes)

    async def _clip(self, block: Block, total: Tensor, t: int) -> None:
        """Record the sum of step `t`, and wait for its clipping factor."""
        self._arrived[block.key] = t, total
        self._scale = await self.gate.scale(block, t, wire=total, unchanged=True)

    def _copy(self, block: Block) -> Tensor:
        """A copy of the local gradient, to be summed in place."""
        buffer = self._free.pop(block.key, None)
        return block.wire.clone() if buffer is None else buffer.copy_(block.wire)

    def _apply(self, block: Block, scale: float) -> Tensor:
        """Step from y(t) to y(t + 1) with the sum that has arrived. Returns the memory that held y(t)."""
        _, total = self._arrived.pop(block.key)
        agreed = self._agreed.pop(block.key)
        rate = block.lr
        block.lr = self._rate.pop(block.key)
        block.step_with(total, agreed, scale)
        block.lr = rate
        self._free[block.key] = total
        return agreed

    def _step_ahead(self, block: Block) -> None:
        agreed = self._apply(block, self._scale) if block.key in self._arrived else torch.empty_like(block.x)
        with torch.no_grad():
            self._agreed[block.key] = agreed.copy_(block.x)
            self._rate[block.key] = block.lr
        block.try_step(self._scale if finite(block.wire) else 0.0)


def traits(options: Options | None) -> Traits:
    if options is not None and options.period:
        return StreamedDeltas.traits
    is_exact = options is None or (options.codec == "none" and not options.late)
    return Adaptive.traits if is_exact else replace(Adaptive.traits, lean_bytes=None)


def momentum_of(mixing: Mixing) -> float:
    """The outer momentum of `mixing`, if it streams deltas; otherwise 0."""
    return options_of(mixing.context, Options).momentum if isinstance(mixing, StreamedDeltas) else 0.0


def period_of(mixing: Mixing) -> int:
    """The local steps in which `mixing` sends each parameter once."""
    return options_of(mixing.context, Options).period if isinstance(mixing, StreamedDeltas) else 1


def agreed_values(mixing: Mixing, block: Block) -> Tensor:
    """The values of `block` that all members have, between two steps."""
    if isinstance(mixing, Adaptive):
        return mixing.agreed(block)
    return block.mixing_state.get(AGREED, block.x).detach()


def rhythm(options: Options) -> tuple[int, int]:
    return OVERLAP if options.period else 0, 1


def build(context: Context) -> Adaptive | StreamedDeltas:
    options = options_of(context, Options)
    if not options.period:
        return Adaptive(context)
    return StreamedDeltas(context, options.period, hops=options.hops, momentum=options.momentum, owners=options.owners)


strategy = build
