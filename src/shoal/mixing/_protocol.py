"""The interface of a synchronisation algorithm. For every step t the worker calls:

t = await mixing.begin(t)           if that is None: only await mixing.end(t)
... forward and backward; as each bucket's gradient completes: spawn(mixing.update(block, t)) ...
await mixing.end(t)
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

from pydantic import BaseModel
from torch import Tensor

from shoal.core.state import Block, Gate
from shoal.core.world import Peer, World
from shoal.topology import Topology

if TYPE_CHECKING:
    from shoal.core.loading import LoadedJob


@dataclass(frozen=True, slots=True)
class Outer:
    """An outer optimizer: SGD that treats the averaged parameter delta as a gradient."""

    lr: float
    momentum: float
    nesterov: bool


@dataclass(frozen=True, slots=True)
class HeavyBall:
    """Momentum in the parameters, of which the share `shared` is averaged with the neighbours."""

    momentum: float
    shared: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Traits:
    """What an algorithm requires and supports; an incompatible job is refused before the run, with the reason."""

    owns_optimizer: bool = False  # implements AdamW itself, with the job's or loop's options; refuses other optimizers
    topology: bool = False  # requires `mixing.topology`
    topology_optional: bool = False  # accepts a topology; without one it averages globally
    global_codec: bool = False  # has a codec that works only under global averaging, without a topology
    constant_weights: bool = False  # W must be the same at every step
    push_sum: bool = False  # only the columns of W(t) must sum to 1
    plain_sgd: bool = False  # has its own momentum, so the local optimizer must be SGD without momentum
    assumes_sgd: bool = False  # accepts any optimizer, but needs far more steps with an adaptive one
    rests: bool = False  # lets a worker skip steps, which a pipeline stage cannot do
    islands: bool = False  # the nodes of its topology are islands, each named after its first peer
    servers: bool = False  # the first `options.servers` peers get no samples
    replicas_equal: bool = False  # all workers hold the same parameters after every step
    shards: bool = False  # only one owner of each bucket keeps its optimizer state
    gathers: bool = False  # can also shard the parameters, which `settle` then fetches; see `Gathering`
    factors: bool = False  # can sum a bucket's gradients by sending their factors (`BlockSpec.rows`)
    seeks_factors: bool = False  # data-parallel plans give it factors wherever they are fewer bytes
    windows: bool = False  # a step's updates may end during the next forward pass; see `Windowed`
    vectors: int = 0  # bucket-sized vectors kept in addition to parameters, gradient and optimizer state
    lean_bytes: float | None = None  # what it offloads per parameter under lean state; None: it cannot work with that
    agrees: bool = True  # replicas converge to consensus; otherwise each worker trains a separate model
    gradients: bool = False  # exchanges gradients before the local step, rather than parameters
    lends: bool = False  # takes local steps through `BaseMixing.step`, so the wrapper can use the loop's own optimizer
    asynchronous: bool = False  # workers may be steps apart; a loop starts a step as soon as the last one is done
    common_count: bool = False  # workers claim batches from one queue, and may have several in a step, or none
    alone: bool = False  # no worker waits for another within a step, and exchanges in flight may be abandoned
    outer: Outer | None = None  # its outer optimizer, which may be unstable on a topology
    heavy_ball: HeavyBall | None = None  # its own momentum, which may be unstable on a topology
    hides: bool = False  # only reads parameters after the local step, so the loop's next pass need not wait for it
    reforms: bool = False  # can be rebuilt among the survivors after a failure in mid-step
    forgets: bool = False  # its `Block.mixing_state` is reset at every membership change of an elastic run
    weighs: bool = False  # its mean of parameters weights each worker by its samples
    corrects_lr: bool = False  # an adaptive optimizer's learning rate makes up for the noise of a worker's small batch
    agreed: str = ""  # the key of `Block.mixing_state` that holds the run's model, equal on all workers without traffic
    lags: bool = False  # a step's update is completed during the next step, or by `settle`; see `Lagging`
    early_head: bool = False  # sums the dense gradient of a tied embedding before the lookups'; see `EarlyHead`
    federated: bool = False  # a `Federated`: local parameters, optimizer state and buffers never leave a worker
    common: tuple[str, ...] = ()  # keys of `Block.mixing_state` that are equal on all workers under global averaging;
    # a worker that missed a round restarts its parameters from the first of them

    @property
    def has_global_model(self) -> bool:
        """Whether the run's model is one that every worker keeps in `Block.mixing_state`, not the workers' mean."""
        return self.federated


LocalStep = Callable[[Block, Tensor | None, float], Awaitable[None]]
"""``await local_step(block, base, scale)``: an external replacement for `Block.step`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Context:
    """The arguments from which an algorithm is constructed.

    Args:
        local_step: replaces `Block.step`, if given. A user's optimizer steps all buckets at once, so this returns only
            when every bucket has reached its step.
        idle: the peers that get no samples.
        samples: the size of this worker's training set.
        steps: the length of the run, if it is known.
        batch: this worker's samples in a step.
        machines: worker → the number of its machine, where an elastic run knows it.
        loaded: this worker's model and data; None in the wrapper and in timing mode.
        all_weights: the job trains those, and no adapter.
        pass_flops: the FLOPs of all workers' passes in a step, for each trained parameter.
    """

    world: World
    blocks: Sequence[Block]
    gate: Gate
    topology: Topology | None
    options: BaseModel
    local_step: LocalStep | None = None
    idle: tuple[Peer, ...] = ()
    samples: int = 1
    steps: int | None = None
    batch: int = 1
    machines: Mapping[Peer, int] = field(default_factory=dict[Peer, int])
    loaded: LoadedJob | None = None
    pass_flops: float = math.inf
    all_weights: bool = False


class Mixing(Protocol):
    """A synchronisation algorithm, constructed as ``strategy(context)``; `traits` is a class attribute.

    An instance lives for one membership epoch. At its end all members call `leave`, and those that stay construct a new
    one over the same buckets with new owners. `Block.mixing_state` may therefore date from an earlier epoch: the
    algorithm must detect and reset state that refers to other peers.

    After a failure, `leave` is not called, and messages in flight may have reached only some survivors. An algorithm
    with the `reforms` trait can continue from there. It must change state that assumes a successful exchange, such as
    an error-feedback residual, only when it applies the result. ``Block.shared_version`` counts the changes to its
    `common` state, which identifies the workers that are behind.
    """

    traits: Traits

    async def begin(self, t: int) -> int | None:
        """Called before the forward pass of step t; returns the step to run, or None if this worker skips it.

        A skipped step is counted like any other, so reporting, checkpoints and stopping are unaffected.
        """
        ...

    async def update(self, block: Block, t: int) -> None:
        """Called when the gradient of `block` is sealed; returns when `block.x` is ready for the next forward pass."""
        ...

    async def end(self, t: int) -> None:
        """Called after all updates of step t."""
        ...

    async def settle(self) -> None:
        """Drain: return when this worker has nothing in flight and no peer can be waiting for it.

        Called before a checkpoint, an evaluation or leaving. Training continues bit-identically afterwards, and so does
        a resumed run unless workers are steps apart. A resumed run has only the buckets' state, so whatever was in
        flight must be stored there or be reproducible from it.
        """
        ...

    async def leave(self) -> None:
        """Called after the last step: as `settle`, and no peer, however far behind, will send anything more."""
        ...

    def merged(self, done: int, peer: Peer) -> int:
        """How many steps of a failed `peer` are reflected in the survivors, which have completed `done` steps.

        Called only on algorithms with the `reforms` trait."""
        ...

    def awaited(self, t: int) -> int:
        """The first step from `t` on at which a peer may wait for this worker. A straggler may skip steps up to it."""
        ...
