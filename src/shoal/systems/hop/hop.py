"""Hop: gossip for heterogeneous workers, with bounded staleness, backup workers, bounded gaps and skipped steps.

    x_i(k+1) = sum_j w_ij(k) u_j + d_i(x_i(k)),   u_j = x_j(k), or with staleness the newest x_j of step k - s or later

A worker sends all its parameters in one message when a step begins, and mixes those of its in-neighbours when its
gradient is ready. Without options this is `gossip`, bit for bit.

    staleness = s   accept parameters of step k - s or later; w_ij ~ W_ij (step of u_j - (k - s) + 1)
    backup = b      continue without b in-neighbours; w_ij ~ W_ij over those that have arrived
    max_gap = g     begin step k only when all out-neighbours have begun step k - g, as shown by their tokens
    skip = m        if all out-neighbours are ahead, skip up to m steps, but not past the slowest of them, and
                    continue from the mean with the newest parameters received

The first three absorb occasional stragglers; only `skip` helps with a worker that is always slow. With len(a, b) the
graph distance, i leads j by at most ``(s + 1) len(j, i)`` steps (without backups or skips), and by at most
``g len(i, j)``. A worker keeps up to 1 + g models per neighbour, or only the newest with `staleness`. If a neighbour is
not waited for, the columns of w do not sum to 1, so the workers' mean is only approximately preserved.

The topology must be constant. It is not for pipelines, and a failed neighbour ends the run. Arrival order is logged, so
runs can be replayed.

Source: Luo et al., "Hop: Heterogeneity-aware Decentralized Training", ASPLOS 2019, without NOTIFY-ACK. Limiting a skip
to the slowest out-neighbour, so that no worker waits for a skipped step, is Shoal's rule.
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
from shoal.mixing._averaging import Averaging, MixingRow
from shoal.mixing._base import options_of
from shoal.mixing._protocol import Context, Traits
from shoal.utils import registry
from shoal.utils.units import WrongValueError

UPDATE = "hop-update"
TOKEN = "hop-token"
GOODBYE = "hop-goodbye"
EXTRA = "hop-extra"
JUMP = "hop-jump"
"""Logged decisions: the number of updates taken beyond those required, and of steps skipped."""
Weights = Mapping[Peer, float]
Updates = Mapping[Peer, Message]


class Options(registry.Options):
    max_gap: int | None = Field(
        default=None,
        ge=1,
        examples=[5],
        description="Most steps that a worker may be ahead of its out-neighbours (default: unbounded)."
        " Raise it if workers wait for slow ones; lower it if the loss suffers or memory is short.",
    )
    backup: int = Field(
        default=0,
        ge=0,
        description="In-neighbours that a worker need not wait for; requires max_gap. Raise it if individual workers"
        " are occasionally slow.",
    )
    staleness: int = Field(
        default=0,
        ge=0,
        description="Most steps by which an in-neighbour's parameters may be out of date. Raise it if workers often"
        " wait for one another; lower it if the loss suffers.",
    )
    skip: int = Field(
        default=0,
        ge=0,
        description="Most steps that a worker skips at a time when all its out-neighbours are ahead. For a worker that"
        " is always slow; requires max_gap, and backup or staleness.",
    )

    @model_validator(mode="after")
    def _fits(self) -> Options:
        if self.backup and self.max_gap is None:
            problem = "without max_gap a worker could get arbitrarily far ahead of its backups"
            raise WrongValueError(problem, "also write mixing.max_gap, for example 5", key="backup")
        if self.skip and self.max_gap is None:
            problem = "without max_gap a worker cannot tell that it is behind"
            raise WrongValueError(problem, "also write mixing.max_gap, for example 5", key="skip")
        if self.skip and not self.backup and not self.staleness:
            problem = "neighbours wait for every step of a worker, so none can be skipped"
            raise WrongValueError(problem, "also write mixing.backup = 1 or mixing.staleness", key="skip")
        return self

    @property
    def not_in_a_loop(self) -> dict[str, str]:
        """Option → why the wrapper cannot support its value."""
        return {"skip": "a training loop cannot skip steps"} if self.skip else {}


class UpdateQueue:
    """The in-neighbours' updates that are still usable, by step; older ones are dropped on arrival.

    Without staleness, step k uses exactly the updates of step k. With it, only each neighbour's newest update is kept,
    and is used if it is from step ``k - staleness`` or later, even later than k.

    Args:
        sources: the in-neighbours.
        backup: how many of them may be missing in a step.
    """

    def __init__(self, sources: Iterable[Peer], *, backup: int, staleness: int) -> None:
        self._kept: dict[Peer, dict[int, Message]] = {peer: {} for peer in sorted(sources)}
        self._needed = len(self._kept) - backup
        self._staleness = staleness
        self._oldest = 0  # the oldest step that is still usable

    def __iter__(self) -> Iterator[Message]:
        return (message for kept in self._kept.values() for message in kept.values())

    def put(self, message: Message) -> None:
        kept = self._kept.get(message.source)
        step = message.tag.step
        if kept is None or step < self._oldest:
            return
        if self._staleness:
            if step < max(kept, default=step):
                return
            kept.clear()
        kept[step] = message

    def ready(self, k: int) -> bool:
        """Whether enough updates have arrived to finish step k."""
        return len(self.usable(k)) >= self._needed

    def usable(self, k: int) -> dict[Peer, Message]:
        """The updates that step k would use now, in peer order."""
        if self._staleness:
            return self.newest(k - self._staleness)
        return {peer: kept[k] for peer, kept in self._kept.items() if k in kept}

    def newest(self, since: int) -> dict[Peer, Message]:
        """The newest update of each in-neighbour that has one of step `since` or later, in the order of peers."""
        return {peer: kept[max(kept)] for peer, kept in self._kept.items() if kept and max(kept) >= since}

    def forget(self, before: int) -> None:
        """Drop the updates that no step from `before` on can use."""
        self._oldest = max(self._oldest, before - self._staleness)
        for kept in self._kept.values():
            for step in [step for step in kept if step < self._oldest]:
                del kept[step]


class Hop(Averaging):
    """At the end of a run a worker waits for its neighbours' last steps, because they send to it until then.

    Nothing is in flight between steps, so a checkpoint needs only the parameters; a resumed run starts with full token
    queues and empty update queues.

    Raises:
        UserError: as `Averaging`, or a worker has no more in-neighbours than backups.
    """

    traits = Traits(topology=True, constant_weights=True, rests=True, lends=True, asynchronous=True, vectors=2)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.options = options = options_of(context, Options)
        self._owners = self.blocks[0].owners
        row = self.row(self._owners, 0)
        me = self.world.me
        self._in_neighbours = [peer for peer in sorted(row.takes) if peer != me]
        self._out_neighbours = sorted(row.gives)
        self._neighbours = sorted({*self._in_neighbours, *self._out_neighbours})
        if options.backup and options.backup >= len(self._in_neighbours):
            problem = f"{me!r} would wait for none of its in-neighbours (it has {len(self._in_neighbours)})"
            raise UserError(problem, key="mixing.backup", value=options.backup, hint="write less, or add neighbours")
        self.queue = UpdateQueue(self._in_neighbours, backup=options.backup, staleness=options.staleness)
        self._sends: list[Task[None]] = []
        self._reduced: Task[tuple[Weights, Updates]] | None = None  # this step's inputs, shared by all buckets
        self._resume_at = -1  # the step that ends the current skip, or the last step that was not skipped
        self._first: int | None = None  # the first step of this run
        self._last_steps: list[Task[None]] = []

    async def begin(self, t: int) -> int | None:
        if self._first is None:
            self._first = t
            self._last_steps = [self.world.spawn(self._await_last_step(peer), "neighbour") for peer in self._neighbours]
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
        for peer in self._out_neighbours:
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
        for send in self._sends:  # they read the parameters that the step overwrites
            await send
        await self.step(block, scale=scale, base=mixed)

    async def end(self, t: int) -> None:
        for send in self._sends:
            await send
        self._sends.clear()
        self._reduced = None

    async def leave(self) -> None:
        if self._first is None:  # no step was begun, so no neighbour is waiting
            return
        early = bool(self._sends)  # a step was begun, here and by neighbours, that will not run
        await self.end(self._first)
        for peer in self._neighbours:
            await self.world.send(peer, Tag(GOODBYE), dense(torch.zeros(1)))
        for last_step in self._last_steps:
            await last_step
        for kind in (UPDATE, TOKEN) if early else ():
            self.world.discard(kind, before_step=sys.maxsize)

    async def _await_last_step(self, peer: Peer) -> None:
        """Wait for the last step of `peer`. As a background task it also detects that peer's failure at once."""
        await patiently(lambda: self.world.recv(Tag(GOODBYE), source=peer))

    # ------------------------------------------------------------------------------------------------ tokens

    async def _exchange_tokens(self, t: int, *, begun: int, first: int) -> None:
        """Take a token from each out-neighbour in order to begin step t, then give one to each in-neighbour.

        A token names the step that its sender has `begun`. At the `first` step each queue holds `max_gap` tokens.
        """
        if begun >= first:
            for peer in self._out_neighbours:
                await self.world.recv(Tag(TOKEN, begun), source=peer)
        for peer in self._in_neighbours:
            self._sends.append(self.world.spawn(self.world.send(peer, Tag(TOKEN, t), dense(torch.zeros(1))), TOKEN))

    def _behind(self, t: int) -> int:
        """The lead of the slowest out-neighbour over step t, according to its tokens."""
        begun = dict.fromkeys(self._out_neighbours, t)
        for token in self.world.inbox(TOKEN):
            begun[token.source] = max(begun.get(token.source, t), token.tag.step)
        return min(begun.values(), default=t) - t

    # ----------------------------------------------------------------------------------------------- updates

    async def _reduce(self, row: MixingRow, t: int) -> tuple[Weights, Updates]:
        """Wait for the updates that step t needs; return their weights and the updates."""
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

    def _weights(self, row: MixingRow, updates: Updates, t: int) -> Weights:
        """This worker's row of W, scaled by each update's freshness and renormalised if any is stale or missing."""
        if len(updates) == len(self._in_neighbours) and all(m.tag.step == t for m in updates.values()):
            return row.takes
        full = self.options.staleness + 1.0
        fresh = {peer: (m.tag.step - t + full) / full for peer, m in updates.items()}
        return _normalised({p: w * fresh.get(p, 1.0) for p, w in row.takes.items() if p in fresh or p == self.world.me})

    async def _refresh(self, t: int) -> None:
        """Before a skip, average with the newest updates from step t or later."""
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
        n = self.blocks.index(block)
        parts = {}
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


kind = "mixing"
strategy = Hop
