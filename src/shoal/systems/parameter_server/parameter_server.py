"""Workers push gradients to parameter servers and pull parameters: synchronous (BSP), stale (SSP) or asynchronous.

This is the centralised baseline. The first `servers` peers get no samples; each holds the parameters and optimizer
state of its share of the buckets. In every step a worker pushes its gradient and waits for new parameters.

    staleness = 0            BSP: one optimizer step with the mean gradient, once all have pushed; replicas are equal
    staleness = s            SSP: one step per push, in arrival order; a worker s steps ahead of the slowest waits
    staleness = "unbounded"  ASP: one step per push, and no worker waits for another

With n workers, a step per push uses 1/n of the learning rate. Each worker clips by its own gradient's norm, and a
non-finite gradient is dropped. SSP and ASP depend on timing, so real runs are not reproducible but can be replayed from
the event log; they evaluate the mean over all peers, including servers. A checkpoint waits until the servers have
applied all earlier pushes. It is not for pipelines.

Sources: Li et al., "Scaling Distributed Machine Learning with the Parameter Server", OSDI 2014; Ho et al., "More
Effective Distributed ML via a Stale Synchronous Parallel Parameter Server", NeurIPS 2013.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Annotated, Literal

import torch
from pydantic import Field
from torch import Tensor

from shoal.core.state import Block
from shoal.core.world import Message, Payload, Peer, Tag, Work, dense
from shoal.errors import BadMessage, UserError
from shoal.mixing._base import BaseMixing, options_of
from shoal.mixing._protocol import Context, Traits
from shoal.utils import registry

PUSH = "push"
PULL = "pull"
COPY = "copy"
GO = "settled"
LR = torch.zeros((), dtype=torch.float64)
"""Template of the learning rate that is sent with a push."""


class Options(registry.Options):
    servers: int = Field(
        default=1,
        ge=1,
        description="How many peers, taken from the first, are servers rather than workers. Raise it if their links are"
        " the bottleneck.",
    )
    staleness: Annotated[int, Field(ge=0)] | Literal["unbounded"] = Field(
        default=0,
        description='How many steps a worker may be ahead of the slowest: 0 (BSP), more (SSP), or "unbounded" (ASP).'
        " Raise it if workers wait for slow ones; lower it if the loss suffers.",
        examples=[0],
    )


class ParameterServer(BaseMixing):
    """A server handles one round of pushes in `begin` and skips the step itself.

    A round is as many pushes per bucket as there are workers, from whichever steps, so servers and workers end after
    the same number of steps. Servers send each other copies of their buckets for evaluation. If a server leaves, the
    buckets are reassigned, and their new servers start with fresh optimizer state.
    """

    traits = Traits(rests=True, servers=True)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        options = options_of(context, Options)
        peers = self.world.peers
        if len(peers) <= options.servers:
            problem = f"all {len(peers)} peers would be servers, leaving no worker"
            raise UserError(problem, key="mixing.servers", value=options.servers, hint="write fewer")
        self._servers = peers[: options.servers]
        self.workers = peers[options.servers :]
        self.others = [server for server in self._servers if server != self.world.me]
        self.staleness_limit = None if options.staleness == "unbounded" else options.staleness
        """How far ahead of the slowest a worker may be; None: without bound."""
        self.traits = traits(options)
        self._server_of = {b.key: self._servers[k % len(self._servers)] for k, b in enumerate(self.blocks)}
        self._served = {
            block.key: _BucketServer(self, block)
            for block in self.blocks
            if self._server_of[block.key] == self.world.me
        }
        self._settled = 0

    async def begin(self, t: int) -> int | None:
        me = self.world.me
        if me not in self._servers:
            return t
        rounds = [self.world.spawn(served.round(t), "serve") for served in self._served.values()]
        for block in self.blocks:
            if self._server_of[block.key] != me:
                message = await self.world.recv(Tag(COPY, t, block.key), source=self._server_of[block.key])
                await self._take(block, message)
        for each in rounds:
            await each
        return None

    async def update(self, block: Block, t: int) -> None:
        scale = await self.gate.scale(block, t)
        server = self._server_of[block.key]
        work = Work("push", touched_bytes=float(block.wire_nbytes), lane="update")
        body = await self.world.run(partial(_push, block, scale), work, timing=dense(block.wire, LR))
        await self.world.send(server, push_tag(block, t), body)
        await self._take(block, await self.world.recv(Tag(PULL, t, block.key), source=server))

    async def _take(self, block: Block, message: Message) -> None:
        await self.compute("place", lambda: block.step(message.one(block.x), 0.0), 2.0 * block.nbytes)

    async def settle(self) -> None:
        """In SSP and ASP, where workers are at different steps, wait until the servers have applied all pushes."""
        if self.staleness_limit == 0:
            return
        tag = Tag(GO, self._settled)
        self._settled = self._settled + 1
        if self.world.me in self._servers:
            for worker in self.workers:
                await self.world.send(worker, tag, dense(torch.zeros(1)))
        else:
            for server in self._servers:
                await self.world.recv(tag, source=server)


class _BucketServer:
    """Serves one bucket on a parameter server."""

    def __init__(self, owner: ParameterServer, block: Block) -> None:
        self._owner = owner
        self._world = owner.world
        self._block = block
        self._done: dict[Peer, int] = {}  # steps that each worker has pushed
        self._held: dict[Peer, int] = {}  # waiting worker → the step of its unanswered push

    async def round(self, t: int) -> None:
        """Apply as many pushes as there are workers, and answer the workers that may continue."""
        owner = self._owner
        block = self._block
        if not self._done:
            self._done = dict.fromkeys(owner.workers, t)
        if owner.staleness_limit == 0:
            await self._synchronous_step(t)
        else:
            for _ in owner.workers:
                await self._asynchronous_step()
        for server in owner.others:
            await self._world.send(server, Tag(COPY, t, block.key), dense(block.x))

    async def _synchronous_step(self, t: int) -> None:
        block = self._block
        workers = self._owner.workers
        tag = push_tag(block, t)
        messages = [await self._world.recv(tag, source=worker) for worker in workers]
        await self._step(messages, 1.0)
        self._held = dict.fromkeys(workers, t)
        await self._answer(workers)

    async def _asynchronous_step(self) -> None:
        """Apply the earliest push from any worker."""
        owner = self._owner
        message = await self._world.recv_any(push_tag(self._block, 0).kind)
        await self._step([message], 1.0 / len(owner.workers))
        self._done[message.source] = message.tag.step + 1
        self._held[message.source] = message.tag.step
        await self._answer([worker for worker in sorted(self._held) if self._may_continue(worker)])

    def _may_continue(self, worker: Peer) -> bool:
        staleness_limit = self._owner.staleness_limit
        return staleness_limit is None or self._done[worker] <= min(self._done.values()) + staleness_limit

    async def _answer(self, workers: Sequence[Peer]) -> None:
        """Send the parameters to `workers`; the bucket must not be written until this returns."""
        key = self._block.key
        body = dense(self._block.x)
        sends = [self._world.send(worker, Tag(PULL, self._held.pop(worker), key), body) for worker in workers]
        for task in [self._world.spawn(send, "pull") for send in sends]:
            await task

    async def _step(self, messages: Sequence[Message], rate: float) -> None:
        block = self._block
        touched = block.update_bytes + (len(messages) + 1.0) * block.wire_nbytes
        work = Work("update", touched_bytes=touched, lane="update")
        await self._world.run(partial(_apply, block, messages, rate), work)


def push_tag(block: Block, t: int) -> Tag:
    """Each bucket has its own tag kind, so that its arrival order is logged and replayed separately."""
    return Tag(f"{PUSH} {block.spec.name}", t)


def _push(block: Block, scale: float) -> Payload:
    """The gradient with its sample weight and use counts, and the learning rate of its step."""
    if scale == 0.0:
        block.wire.zero_()
    elif scale != 1.0:
        block.g.mul_(scale)
    return dense(block.wire, torch.full_like(LR, block.lr))


def _apply(block: Block, messages: Sequence[Message], rate: float) -> None:
    """One optimizer step with the sum of what was pushed, added in the order of `messages`."""
    for message in messages:
        wire, block.lr = _parts(message, block.wire)
        block.wire.add_(wire)
    block.lr *= rate
    block.step()


def _parts(message: Message, like: Tensor) -> tuple[Tensor, float]:
    """(gradient, learning rate) of a push.

    Raises:
        BadMessage: the push does not match the bucket, or is not finite.
    """
    tensors = message.body.tensors
    if len(tensors) != 2 or tensors[1].shape != LR.shape or tensors[1].dtype != LR.dtype:
        raise BadMessage(message.source, message.tag.step, f"{PUSH}: expected a gradient and a learning rate")
    wire = Message(message.source, message.tag, Payload(tensors[:1], message.body.nbytes)).one(like)
    return wire, float(tensors[1])


def traits(options: Options | None) -> Traits:
    """Replicas are equal only in BSP."""
    return replace(ParameterServer.traits, replicas_equal=options is None or options.staleness == 0)


kind = "mixing"
strategy = ParameterServer
