"""The seam's signature. The worker calls, for every step t:

t = await mixing.begin(t)           if that is None: only await mixing.end(t)
... forward and backward; as each block's gradient completes: spawn(mixing.update(block, t)) ...
await mixing.end(t)
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from pydantic import BaseModel
from torch import Tensor

from shoal.core.state import Block, Gate
from shoal.core.world import Peer, World
from shoal.topology import Topology


@dataclass(frozen=True, slots=True)
class Outer:
    """SGD that takes where a worker has met others for a gradient."""

    lr: float
    momentum: float
    nesterov: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Traits:
    """What a mixing needs and allows; an incompatible choice is refused before the run, with the reason."""

    owns_optimizer: bool = False  # is an AdamW itself, with the options of the job's or the loop's; others are refused
    topology: bool = False  # needs `mixing.topology`
    topology_optional: bool = False  # may have one; without it all average with all
    constant_weights: bool = False  # W must be the same at every step
    push_sum: bool = False  # of W(t) only the columns must sum to 1
    plain_sgd: bool = False  # the local step must be SGD without momentum: the mixing has its own
    rests: bool = False  # lets a worker compute nothing in some steps, which a stage of a pipeline cannot
    islands: bool = False  # the workers of its topology are the islands, each named after its first peer
    servers: bool = False  # the first `options.servers` peers get no samples
    directed_ok: bool = False  # W(t) may be asymmetric (it must then still be doubly stochastic)
    replicas_equal: bool = False  # all workers hold the same parameters after every step
    shards: bool = False  # of a block's owners one alone keeps the optimizer's state
    factors: bool = False  # can sum the gradients of a block by their factors (`BlockSpec.rows`)
    vectors: int = 0  # of a block's length that it keeps beside parameters, gradient and optimizer state
    agrees: bool = True  # replicas come to agree; False: each worker trains a model of its own
    gradients: bool = False  # gradients travel, and the local step wants them agreed on; else parameters do
    lends: bool = False  # takes its local steps by `Base.step`, so a training loop of one's own may (the drop-in)
    asynchronous: bool = False  # workers may be steps apart: a loop begins a step as soon as the last one is done
    alone: bool = False  # in a step nobody waits for anybody, and what is under way between steps may be given up
    outer: Outer | None = None  # agrees by steps of this, which may overshoot on a topology
    hides: bool = False  # once that is done it only reads parameters, so the loop's next pass need not wait for it
    reforms: bool = False  # can be built anew around the living when a worker is lost in mid-step
    forgets: bool = False  # and what it keeps in `Block.mixing_state` begins anew with every change of an open run
    weighs: bool = False  # its mean of parameters weights each worker by its samples
    lags: bool = False  # a step's update is completed during the next step, or by `settle`; see `Lagging`
    common: tuple[str, ...] = ()  # keys of `Block.mixing_state` that all hold alike, if all average with all; from the
    # first of them a block's parameters go on at who has missed what the others agreed on


LocalStep = Callable[[Block, Tensor | None, float], Awaitable[None]]
"""``await local_step(block, base, scale)``: what `Block.step` does, done by somebody else."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Context:
    """What a mixing is built from.

    Args:
        local_step: takes the local step of a block; None: `Block.step` does. A training loop's own optimizer steps all
            blocks at once: it returns when each of them has come to its step.
        idle: the peers that get no samples.
    """

    world: World
    blocks: Sequence[Block]
    gate: Gate
    topology: Topology | None
    options: BaseModel
    local_step: LocalStep | None = None
    idle: tuple[Peer, ...] = ()


class Mixing(Protocol):
    """Constructed as ``strategy(context)``; `traits` is a class attribute, readable before construction.

    It lives as long as nobody joins or leaves. Then all who took part call `leave`, and those who stay build another
    one, with the same blocks under new owners. So what it finds in `Block.mixing_state` may be from before the change:
    it must see by itself what of that is about other peers, and begin it anew.

    Where workers may be lost at any moment, nobody calls `leave` then: what was in flight is gone, at some of the
    living perhaps after it had arrived. A mixing whose traits say `reforms` can go on from there. So what supposes that
    an exchange has succeeded, an error memory for example, changes when its result is taken over, and not before; and
    ``Block.met`` counts how often what its traits call `common` has changed, so that it is known who is behind.
    """

    traits: Traits

    async def begin(self, t: int) -> int | None:
        """Before the forward pass of step t; returns the step to do, or None: this worker rests in this step.

        It counts a step of rest like any other, so reports, checkpoints and stopping need to know nothing of it.
        """
        ...

    async def update(self, block: Block, t: int) -> None:
        """`block`'s gradient is complete and sealed. Returns when `block.x` is what the next forward pass reads."""
        ...

    async def end(self, t: int) -> None:
        """After all updates of t."""
        ...

    async def settle(self) -> None:
        """Returns when nothing of mine is in flight and nobody can be waiting for me: checkpoint, evaluation, leaving.

        Training may go on afterwards, with the same bits as without the call. So may a resumed run, unless workers
        are steps apart. It has only the blocks' state: what was in flight is sent again from that, or kept in it.
        """
        ...

    async def leave(self) -> None:
        """The last step is done: as `settle`, and nobody sends me anything any more, however far behind they are."""
        ...

    def merged(self, done: int, peer: Peer) -> int:
        """How many steps of `peer`, if it is lost, are in what the others hold, who have done `done`. Asked only of a
        mixing that `reforms`."""
        ...

    def awaited(self, t: int) -> int:
        """The first step from `t` on in which anybody may wait for what I send. Up to there, who is late can leave
        steps out."""
        ...


class Lagging(Mixing, Protocol):
    """A mixing whose traits say `lags`."""

    async def rewind(self, t: int) -> int:
        """A failure has interrupted step `t`. Go back to the last update that all replicas share; returns the number
        of steps that it contains."""
        ...
