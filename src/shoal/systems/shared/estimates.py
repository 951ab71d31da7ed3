"""Compressed gossip in which workers keep estimates of their neighbours' parameters and send only changes.

A worker and its neighbours hold identical estimates of its parameters, because all apply the same decoded bytes: the
owner on sending, the others on receiving. The compression error remains in the difference between parameters and
estimate and is sent later, so no separate error feedback is needed.

The message of step t is created right after update t - 1 and awaited by update t, so it has a full iteration to arrive,
as in `shoal.mixing.gossip`.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from zlib import crc32

import torch
from torch import Tensor

from shoal.compress import parse
from shoal.core.state import Block
from shoal.core.world import Key, Message, Owners, Payload, Peer, Tag, Task
from shoal.mixing._base import BaseMixing, options_of, topology_of
from shoal.mixing._encoding import BucketCodec, CompressionOptions
from shoal.mixing._protocol import Context, Traits
from shoal.topology import Topology

DENSE = parse("none")


@dataclass(frozen=True, slots=True)
class Neighbours:
    """A worker's in- and out-neighbours over a whole period, sorted. `row` is its row of W, if W is constant."""

    sources: tuple[Peer, ...]
    targets: tuple[Peer, ...]
    row: Mapping[Peer, float] | None

    @classmethod
    def of(cls, topology: Topology, owners: Owners, me: Peer) -> Neighbours:
        where = owners.peers
        island = owners.island
        steps = range(topology.period(where, island))
        rows = [topology.takes(where, island, t, me) for t in steps]
        targets = {peer for t in steps for peer in topology.gives(where, island, t, me)}
        sources = {peer for row in rows for peer in row} - {me}
        return cls(tuple(sorted(sources)), tuple(sorted(targets)), rows[0] if len(rows) == 1 else None)

    @property
    def alone(self) -> bool:
        return not self.sources and not self.targets


@dataclass(frozen=True, slots=True)
class _Flight:
    """The messages in flight for one bucket and step. `opening` marks those that initialise the estimates."""

    t: int
    opening: bool
    messages: Task[dict[Peer, Message]]


class Estimates(BaseMixing):
    """The shared step. A subclass defines the point to step from (`base`) and the vector to send (`outgoing`).

    State per bucket, in float32 for 16-bit parameters: ``LABEL.own`` is the estimate of this worker, and ``LABEL.N``
    that of peer number N. If W is constant, the neighbours' weighted sum ``LABEL.sum`` is kept instead.

    An estimate must receive every change, so a peer is a neighbour if it is one at any step of the period.
    ``LABEL.among`` identifies the owners that the estimates belong to (the current ones, if it is absent); when the
    owners change, all estimates restart.
    """

    traits = Traits(topology=True, lends=True, hides=True, vectors=2, reforms=True, forgets=True)
    label: str
    exact_start = True
    """Whether the first message is uncompressed; otherwise estimates start at zero."""
    hint = "lower optimizer.lr"
    """The advice given if the parameters diverge."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.topology = topology_of(context)
        self.coded = BucketCodec(self.world, parse(options_of(context, CompressionOptions).codec), hint=self.hint)
        self._first = BucketCodec(self.world, DENSE, hint=self.hint) if self.exact_start else self.coded
        """Encodes the message that initialises the estimates."""
        self._pending: dict[Key, _Flight | None] = {}  # None: the estimates are up to date
        self._neighbours_by_owners: dict[tuple[Peer, ...], Neighbours] = {}

    @abstractmethod
    def base(self, block: Block, t: int) -> Tensor:
        """The parameters that the local optimizer steps from at step t, as a new tensor."""

    def outgoing(self, block: Block, t: int) -> Tensor:
        """The vector to send after step t, which `factors` folds into the estimate; by default the estimate's error."""
        return block.x - self.own(block)

    def factors(self, message_step: int) -> tuple[float, float]:
        """(a, b) such that the message C(z) of step `message_step` sets an estimate to ``a · estimate + b · C(z)``."""
        return 1.0, 1.0

    async def begin(self, t: int) -> int:
        for block in self.blocks:
            if self._neighbours(block).alone:
                continue
            if block.key not in self._pending:
                await self._start(block, t)
            flight = self._pending[block.key]
            if flight is not None and flight.t != t:
                raise ValueError(f"step {t} begins, but what is in flight is of step {flight.t}")
        return t

    def merged(self, done: int, peer: Peer) -> int:
        """Neighbours receive a step's message during the next step."""
        return max(0, self.reached(done, peer) - 1)

    async def _start(self, block: Block, t: int) -> None:
        """Initialise the estimates, unless they were restored for the same owners."""
        state = block.mixing_state
        among = _checksum(block.owners.peers)
        if self._name("own") in state:
            if int(state.get(self._name("among"), among)) == among:
                self._pending[block.key] = None
                return
            self.world.event("estimates", step=t, block=block.spec.name, why="its owners have changed")
        size = self._first.size(block.numel, block.g.dtype)
        body = await self.compute(self.label, partial(self._open, block, t), 3.0 * block.nbytes, timing=size)
        self._launch(block, t, body, opening=True)

    async def update(self, block: Block, t: int) -> None:
        scale = await self.gate.scale(block, t)
        if self._neighbours(block).alone:
            await self.step(block, scale=scale)
            return
        await self._receive(block)
        base = partial(self.base, block, t)
        then = partial(self._encode, block, t)
        size = self.coded.size(block.numel, block.g.dtype)
        body = await self.step(block, scale=scale, base=base, then=then, vectors=8, timing=size)
        self._launch(block, t + 1, body, opening=False)

    async def settle(self) -> None:
        """Apply all messages in flight to the estimates, so that a run can resume from them."""
        for block in self.blocks:
            await self._receive(block)

    def estimate(self, block: Block, t: int) -> Tensor:
        """``sum_j W_ij(t) estimate_j`` as a new tensor; call it inside a computation."""
        neighbours = self._neighbours(block)
        state = block.mixing_state
        if neighbours.row is not None:
            return state[self._name("sum")].add(state[self._name("own")], alpha=neighbours.row[self.world.me])
        owners = block.owners
        mixed = torch.zeros_like(block.g)
        for peer, weight in sorted(self.topology.takes(owners.peers, owners.island, t, self.world.me).items()):
            mixed.add_(state[self._key_of(block, peer)], alpha=weight)
        return mixed

    def own(self, block: Block) -> Tensor:
        """The estimate of this worker's `block.x`, as neighbours hold it once all messages have arrived."""
        return block.mixing_state[self._name("own")]

    # ---------------------------------------------------------------- messages

    def _open(self, block: Block, t: int) -> Payload:
        neighbours = self._neighbours(block)
        state = block.mixing_state
        for name in [name for name in state if name.startswith(self._name(""))]:
            del state[name]
        held = (
            ["sum"]
            if neighbours.row is not None
            else [str(block.owners.peers.index(peer)) for peer in neighbours.sources]
        )
        for name in ("own", *held):
            state[self._name(name)] = torch.zeros_like(block.g)
        state[self._name("among")] = torch.tensor(_checksum(block.owners.peers))
        body = self._first.pack(block, block.x.to(block.g.dtype), t)
        self.own(block).add_(self._decoded(block, body, self._first))
        return body

    def _encode(self, block: Block, t: int) -> Payload:
        body = self.coded.pack(block, self.outgoing(block, t), t + 1)
        a, b = self.factors(t + 1)
        _fold(self.own(block), self._decoded(block, body, self.coded), a, b)
        self.after_send(block)
        return body

    def after_send(self, block: Block) -> None:
        """Called after this worker's own estimate has changed."""

    def _decoded(self, block: Block, body: Payload, coded: BucketCodec) -> Tensor:
        return block.layout.clear_padding(coded.unpack(body, block.g))

    def _launch(self, block: Block, t: int, body: Payload, *, opening: bool) -> None:
        task = self.world.spawn(self._exchange(block, t, body), self.label)
        self._pending[block.key] = _Flight(t, opening, task)

    async def _exchange(self, block: Block, t: int, body: Payload) -> dict[Peer, Message]:
        neighbours = self._neighbours(block)
        tag = Tag(self.label, t, block.key)
        messages, sends = await self.swap_direct(tag, neighbours.targets, neighbours.sources, body)
        for send in sends:
            await send
        return messages

    async def _receive(self, block: Block) -> None:
        flight = self._pending.get(block.key)
        if flight is None:
            return
        messages = await flight.messages
        self._pending[block.key] = None
        touched = (2.0 * len(messages) + 1) * block.nbytes
        await self.compute(self.label, partial(self._apply_messages, block, messages, flight), touched)

    def _apply_messages(self, block: Block, messages: Mapping[Peer, Message], flight: _Flight) -> None:
        """Apply the received messages to the neighbours' estimates, in peer order."""
        row = self._neighbours(block).row
        coded = self._first if flight.opening else self.coded
        a, b = (1.0, 1.0) if flight.opening else self.factors(flight.t)
        if row is not None:
            block.mixing_state[self._name("sum")].mul_(a)
        for peer, message in sorted(messages.items()):
            got = block.layout.clear_padding(coded.unpack_from(message, block.g))
            if row is not None:
                block.mixing_state[self._name("sum")].add_(got, alpha=b * row[peer])
            else:
                _fold(block.mixing_state[self._key_of(block, peer)], got, a, b)

    # ------------------------------------------------------------------- names

    def _neighbours(self, block: Block) -> Neighbours:
        peers = block.owners.peers
        if peers not in self._neighbours_by_owners:
            self._neighbours_by_owners[peers] = Neighbours.of(self.topology, block.owners, self.world.me)
        return self._neighbours_by_owners[peers]

    def _name(self, name: str) -> str:
        return f"{self.label}.{name}"

    def _key_of(self, block: Block, peer: Peer) -> str:
        return self._name("own" if peer == self.world.me else str(block.owners.peers.index(peer)))


def _checksum(peers: Sequence[Peer]) -> int:
    """A checksum that identifies `peers`."""
    return crc32("\n".join(peers).encode())


def _fold(estimate: Tensor, change: Tensor, a: float, b: float) -> None:
    """``estimate <- a · estimate + b · change``, in place."""
    if a != 1.0:
        estimate.mul_(a)
    estimate.add_(change, alpha=b)
