"""Gossip among unequal workers: bounded staleness, backup workers, tokens that bound gaps, skipped steps (Hop).

    x_i(k+1) = sum_j w_ij(k) u_j + d_i(x_i(k)),   u_j = x_j(k), or with staleness the newest x_j of step k - s or later

d_i(x) is the local optimizer's step for the gradient at x. At the beginning of a step a worker sends its parameters to
its out-neighbours. When it has its gradient, it takes what its in-neighbours have sent and waits for what it must.

    staleness = s   an update of step k - s or later will do; w_ij ~ W_ij (step of u_j - (k - s) + 1)
    backup = b      it goes on without b of its in-neighbours; w_ij ~ W_ij over those that it has
    max_gap = g     it begins step k when all its out-neighbours have begun step k - g: each gives it a token per step
    skip = m        when all its out-neighbours are past the step that it is about to begin, it leaves out up to m
                    steps, as far as the slowest of them is, and goes on from its mean with the newest updates it has

With none of them this is `gossip` in its default order, to the bit. Let len(a, b) count the edges of the shortest way
from a to b. Then i is ahead of j by at most ``(s + 1) len(j, i)`` steps, unless there are backups or skips, and by at
most ``g len(i, j)`` with tokens. Nobody ever waits for a step that was left out: all who take from the worker have
begun a later one.

An update is *one* message with all blocks. A worker's parameters are complete when its step begins, so nothing is lost
by that, and the rules above, applied once per step, hold for all blocks alike: each step is one row of weights. What
choices depend on, the order of arrival and what has arrived by now, is in the event log: a run can be replayed.

Source: Luo, Lin, Zhuo and Qian, "Hop: Heterogeneity-aware Decentralized Training", ASPLOS 2019. That a worker skips no
further than to its slowest out-neighbour, so that nobody can be waiting for it, is ours.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping
from functools import partial

import torch
from pydantic import Field, model_validator
from torch import Tensor

from shoal.core.state import Block
from shoal.core.world import Message, Peer, Tag, Task, dense, patiently
from shoal.errors import BadMessage, UserError
from shoal.mixing._averaging import Averaging, Row
from shoal.mixing._base import chosen
from shoal.mixing._protocol import Context, Traits
from shoal.utils import registry
from shoal.utils.units import WrongValueError

UPDATE, TOKEN, GOODBYE = "hop-update", "hop-token", "hop-goodbye"
EXTRA, JUMP = "hop-extra", "hop-jump"
"""Choices in the log: how many updates beyond those waited for were taken; how many steps were left out."""
Weights = Mapping[Peer, float]
Updates = Mapping[Peer, Message]


class Options(registry.Options):
    max_gap: int | None = Field(
        default=None,
        ge=1,
        examples=[5],
        description="How many steps a worker may be ahead of those who take its parameters (default: no such bound)."
        " Raise it if workers wait for slow ones; lower it if the loss suffers or memory is short.",
    )
    backup: int = Field(
        default=0,
        ge=0,
        description="How many of its in-neighbours a worker goes on without; needs max_gap. Raise it if single workers"
        " are slow now and then.",
    )
    staleness: int = Field(
        default=0,
        ge=0,
        description="How many steps old an in-neighbour's parameters may be. Raise it if workers wait for one another"
        " in turns; lower it if the loss suffers.",
    )
    skip: int = Field(
        default=0,
        ge=0,
        description="How many steps a worker leaves out at most, at a time, when all its neighbours are past it. For a"
        " worker that is always slower; needs max_gap, and backup or staleness.",
    )

    @model_validator(mode="after")
    def _fits(self) -> Options:
        if self.backup and self.max_gap is None:
            problem = "without tokens nothing bounds how far a worker leaves its backups behind"
            raise WrongValueError(problem, "write mixing.max_gap, for example 5, too", key="backup")
        if self.skip and self.max_gap is None:
            problem = "without tokens a worker does not know that it is behind"
            raise WrongValueError(problem, "write mixing.max_gap, for example 5, too", key="skip")
        if self.skip and not self.backup and not self.staleness:
            problem = "all wait for every worker's every step, so none can be left out"
            raise WrongValueError(problem, "write mixing.backup = 1 or mixing.staleness, too", key="skip")
        return self

    @property
    def not_in_a_loop(self) -> dict[str, str]:
        """Option → why a training loop of one's own cannot have its value."""
        return {"skip": "a loop computes in every step"} if self.skip else {}


class UpdateQueue:
    """What in-neighbours have sent, by the step whose parameters it is, and when that suffices.

    It holds the updates that can still be of use at one worker; older ones are dropped as they come.

    Without staleness step k takes those of step k exactly. With it, it takes the newest of each in-neighbour, if that
    is of step ``k - staleness`` or later (later than k, too), and nothing but the newest is kept.

    Args:
        sources: the in-neighbours.
        backup: how many of them a step may do without.
    """

    def __init__(self, sources: Iterable[Peer], *, backup: int, staleness: int) -> None:
        self._kept: dict[Peer, dict[int, Message]] = {peer: {} for peer in sorted(sources)}
        self._needed, self._staleness = len(self._kept) - backup, staleness
        self._oldest = 0  # of use

    def __iter__(self) -> Iterator[Message]:
        """What is kept now."""
        return (message for kept in self._kept.values() for message in kept.values())

    def put(self, message: Message) -> None:
        kept, step = self._kept.get(message.source), message.tag.step
        if kept is None or step < self._oldest:
            return
        if self._staleness:
            if step < max(kept, default=step):
                return
            kept.clear()
        kept[step] = message

    def ready(self, k: int) -> bool:
        """May step k be finished?"""
        return len(self.usable(k)) >= self._needed

    def usable(self, k: int) -> dict[Peer, Message]:
        """What step k would take now, in the order of peers."""
        if self._staleness:
            return self.newest(k - self._staleness)
        return {peer: kept[k] for peer, kept in self._kept.items() if k in kept}

    def newest(self, since: int) -> dict[Peer, Message]:
        """The newest update of each in-neighbour that has one of step `since` or later, in the order of peers."""
        return {peer: kept[max(kept)] for peer, kept in self._kept.items() if kept and max(kept) >= since}

    def forget(self, before: int) -> None:
        """All steps before `before` are done."""
        self._oldest = max(self._oldest, before - self._staleness)
        for kept in self._kept.values():
            for step in [step for step in kept if step < self._oldest]:
                del kept[step]


class Hop(Averaging):
    """Who has nothing to wait for at the end of a run still waits until all its neighbours have done their last step,
    since they send to it until then.

    Nothing of a step is in flight after it, so a checkpoint needs nothing but the parameters; a run that goes on from
    one begins with full token queues and empty update queues.

    Raises:
        UserError: as `Averaging`, and if a worker has no more in-neighbours than backups.
    """

    traits = Traits(
        topology=True, constant_weights=True, directed_ok=True, rests=True, lends=True, asynchronous=True, vectors=2
    )

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.options = options = chosen(context, Options)
        self._owners = self.blocks[0].owners
        row, me = self.row(self._owners, 0), self.world.me
        self._takes = [peer for peer in sorted(row.takes) if peer != me]
        self._gives = sorted(row.gives)
        self._neighbours = sorted({*self._takes, *self._gives})
        if options.backup and options.backup >= len(self._takes):
            problem = f"{me!r} takes from {len(self._takes)} others and would wait for nobody"
            raise UserError(problem, key="mixing.backup", value=options.backup, hint="write less, or add neighbours")
        self.queue = UpdateQueue(self._takes, backup=options.backup, staleness=options.staleness)
        self._sends: list[Task[None]] = []
        self._reduced: Task[tuple[Weights, Updates]] | None = None  # what this step takes, for all blocks
        self._resume_at = -1  # the step that ends a rest, or the last one that was not left out
        self._first: int | None = None  # step of this run
        self._farewells: list[Task[None]] = []

    async def begin(self, t: int) -> int | None:
        if self._first is None:
            self._first = t
            self._farewells = [self.world.spawn(self._farewell(peer), "neighbour") for peer in self._neighbours]
        if self.options.skip and t > self._resume_at:
            jump = self.world.decide(JUMP, min(self.options.skip, self._behind(t)))
            self._resume_at = t + jump
            if jump:
                self.world.event("skip", step=t, steps=jump)
                await self._refresh(t)
        if self.options.max_gap is not None:
            await self._exchange_tokens(t, begun=t - self.options.max_gap, first=self._first)
        if t < self._resume_at:
            return None
        body = dense(*(block.x for block in self.blocks))
        for peer in self._gives:
            self._sends.append(self.world.spawn(self.world.send(peer, Tag(UPDATE, t), body), UPDATE))
        return t

    async def update(self, block: Block, t: int) -> None:
        scale = await self.gate.scale(block, t)
        row = self.row(block.owners, t)
        if row.alone:
            await self.step(block, scale=scale)
            return
        if self._reduced is None:
            self._reduced = self.world.spawn(self._reduce(row, t), UPDATE)
        weights, updates = await self._reduced
        mixed = await self._mixed(block, t, weights, updates)
        for send in self._sends:  # of the parameters that are written now
            await send
        await self.step(block, scale=scale, base=mixed)

    async def end(self, t: int) -> None:
        for send in self._sends:
            await send
        self._sends.clear()
        self._reduced = None

    async def leave(self) -> None:
        if self._first is None:  # nothing was done, so nobody waits to hear of it
            return
        early = bool(self._sends)  # a step has been begun that is not to come, by neighbours, too
        await self.end(self._first)
        for peer in self._neighbours:
            await self.world.send(peer, Tag(GOODBYE), dense(torch.zeros(1)))
        for farewell in self._farewells:
            await farewell
        for kind in (UPDATE, TOKEN) if early else ():
            self.world.discard(kind, before_step=sys.maxsize)

    async def _farewell(self, peer: Peer) -> None:
        """Ends when `peer` has done its last step; fails as soon as it is lost, whatever else I am waiting for."""
        await patiently(lambda: self.world.recv(Tag(GOODBYE), source=peer))

    # ------------------------------------------------------------------------------------------------ tokens

    async def _exchange_tokens(self, t: int, *, begun: int, first: int) -> None:
        """Take one token from each out-neighbour for the right to begin t; then give one to each in-neighbour.

        A token names the step that its giver has `begun`. At the `first` step there are `max_gap` in each queue.
        """
        if begun >= first:
            for peer in self._gives:
                await self.world.recv(Tag(TOKEN, begun), source=peer)
        for peer in self._takes:
            self._sends.append(self.world.spawn(self.world.send(peer, Tag(TOKEN, t), dense(torch.zeros(1))), TOKEN))

    def _behind(self, t: int) -> int:
        """How many steps later than t all out-neighbours have begun, as far as is known from their tokens."""
        begun = dict.fromkeys(self._gives, t)
        for token in self.world.inbox(TOKEN):
            begun[token.source] = max(begun.get(token.source, t), token.tag.step)
        return min(begun.values(), default=t) - t

    # ----------------------------------------------------------------------------------------------- updates

    async def _reduce(self, row: Row, t: int) -> tuple[Weights, Updates]:
        """Wait for what step t needs; the weights and updates of all of which it consists."""
        while not self.queue.ready(t):
            self.queue.put(await self.world.recv_any(UPDATE))
        if self.options.backup or self.options.staleness:
            await self._take_arrived()
        updates = self.queue.usable(t)
        self.queue.forget(t + 1)
        return self._weights(row, updates, t), updates

    async def _take_arrived(self) -> None:
        for _ in range(self.world.decide(EXTRA, len(self.world.inbox(UPDATE)))):
            self.queue.put(await self.world.recv_any(UPDATE))

    def _weights(self, row: Row, updates: Updates, t: int) -> Weights:
        """W's, times the updates' relative freshness, brought back to a sum of 1 unless they are W's own."""
        if len(updates) == len(self._takes) and all(m.tag.step == t for m in updates.values()):
            return row.takes
        full = self.options.staleness + 1.0
        fresh = {peer: (m.tag.step - t + full) / full for peer, m in updates.items()}
        return _normalised({p: w * fresh.get(p, 1.0) for p, w in row.takes.items() if p in fresh or p == self.world.me})

    async def _refresh(self, t: int) -> None:
        """Before steps are left out: x becomes the mean with the newest updates there are, none older than step t."""
        await self._take_arrived()
        updates = self.queue.newest(t)
        self.queue.forget(self._resume_at)
        takes = self.row(self._owners, t).takes
        weights = _normalised({p: w for p, w in takes.items() if p in updates or p == self.world.me})
        for block in self.blocks:
            await self.place(block, await self._mixed(block, t, weights, updates))

    async def _mixed(self, block: Block, t: int, weights: Weights, updates: Updates) -> Tensor:
        mix = partial(self._sum, block, t, weights, updates)
        return await self.compute("mix", mix, (len(updates) + 2) * block.nbytes, timing=block.x)

    def _sum(self, block: Block, t: int, weights: Weights, updates: Updates) -> Tensor:
        n, parts = self.blocks.index(block), {}
        for peer, message in updates.items():
            found = message.body.tensors
            if len(found) != len(self.blocks):
                problem = f"{UPDATE}: {len(found)} tensors, expected {len(self.blocks)}"
                raise BadMessage(peer, message.tag.step, problem)
            parts[peer] = Message(peer, message.tag, dense(found[n]))
        return self._combine(block, weights, parts, t, block.x)


def _normalised(weights: Weights) -> Weights:
    total = sum(weights.values())
    return {peer: weight / total for peer, weight in weights.items()}


strategy = Hop
