"""AD-PSGD: asynchronous pairwise averaging, in which a slow worker does not hold up the others.

    worker i:    g = gradient at x_i;  meanwhile x_i, x_j <- (x_i + x_j) / 2, atomically;  x_i <- x_i + step(g)

Workers at even positions in peer order are active, the others passive. In every step an active worker sends its
parameters to a passive one while it computes, and continues from the mean that comes back. A passive worker answers at
any time, using an extra copy of its model. Only active workers make requests, so there is no deadlock.

An active worker's gradient is stale by one average, a passive worker's by as many as it answered during its step.
Evaluations and checkpoints see a passive worker as of its own last step, so a resumed run loses the later averages.
There is no codec. The event log records the order of averages and steps for replay; after a kill, the last steps of a
replay may differ. The "delay by one" variant of the second paper is `gossip` over the `complete` topology.

With ``count = "common"``, workers claim batches from one queue, and a step is any `batch.size` samples. That count sets
the learning rate and the end, so the run trains on the same samples but ends sooner. An evaluation, a stop or the end
waits for at most two batches of a straggler. On slow links passive workers take most batches, as they wait for no
average. With unequal shares a batch may reach into the next step, and a resumed run repeats that part. Pipelines,
experts, parameter groups, `batch.adapt_every` and `batch.drop_after` keep separate counts, with a note.

Sources: Lian et al., "Asynchronous Decentralized Parallel Stochastic Gradient Descent", ICML 2018; Zhang et al.,
"Asynchronous Decentralized Distributed Training of Acoustic Models", TASLP 2021.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Literal

import torch
from pydantic import Field
from torch import Tensor

from shoal.core.decisions import decide_at_leader
from shoal.core.state import Block
from shoal.core.world import Key, Message, Owners, Peer, Tag, Task, dense, patiently
from shoal.mixing._averaging import Averaging
from shoal.mixing._base import options_of
from shoal.mixing._protocol import Context, Traits
from shoal.systems.shared.quorum_rounds import until
from shoal.tensors.finite import finite
from shoal.utils import registry

ASK = "ad-ask"
MEAN = "ad-mean"
DONE = "ad-done"
CLOSED = "ad-closed"


class Options(registry.Options):
    order: Literal["fixed", "random"] = Field(
        default="fixed",
        description='Choice of partner: "fixed" alternates between the two ring neighbours; "random" draws any passive'
        " worker, which mixes faster but uses more links.",
    )
    staleness: int | None = Field(
        default=None,
        ge=1,
        description="Most averages that a passive worker answers during one of its own steps (default: unbounded)."
        " Set it if a slow worker's stale gradients hurt the loss; raise it if others wait for that worker.",
    )
    count: Literal["own", "common"] = Field(
        default="own",
        description='The steps that set the learning rate and the end of the run. With "own" every worker takes all'
        ' steps, so the run ends with the slowest. With "common" fast workers take over the samples of slow ones.',
    )

    @property
    def not_in_a_loop(self) -> dict[str, str]:
        """Option → why the wrapper cannot support its value."""
        why = "a loop's next step begins when the last one ends, so an average could wait for all the code in between"
        reasons = {} if self.staleness is None else {"staleness": why}
        if self.count == "common":
            reasons["count"] = "a training loop chooses its own batches and its own end"
        return reasons


class AdPsgd(Averaging):
    """An active worker has nothing in flight between steps. A passive one applies the averages that it has answered
    when its next step begins, and at the end. Buckets are averaged separately, all with the same partner.
    """

    traits = Traits(lends=True, asynchronous=True, vectors=1)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        options = options_of(context, Options)
        self._order = options.order
        self.staleness = options.staleness
        self._peers = self.world.peers
        self._responders = {
            b.key: _Responder(self, b) for b in self.blocks if len(b.owners.peers) > 1 and self._is_passive(b)
        }
        self._asked: dict[Key, Task[Tensor]] = {}
        self._batches = itertools.count() if options.count == "common" else None
        """With a common count, a counter of batches. It chooses the partners instead of the step, in which a worker may
        have several batches."""
        self._begun = False
        self._serving: list[Task[None]] = []

    async def begin(self, t: int) -> int:
        if not self._begun:
            self._begun = True
            self._serving = [self.world.spawn(responder.serve(), "serve") for responder in self._responders.values()]
        turn = t if self._batches is None else next(self._batches)
        for block in self.blocks:
            if block.key in self._responders:
                await self._responders[block.key].pull()
            elif len(block.owners.peers) > 1:
                self._asked[block.key] = self.world.spawn(self._average(block, t, turn), "average")
        return t

    async def update(self, block: Block, t: int) -> None:
        scale = await self.gate.scale(block, t)
        if block.key in self._responders:
            await self._responders[block.key].step(scale)
            return
        flight = self._asked.pop(block.key, None)
        await self.step(block, scale=scale, base=None if flight is None else await flight)

    async def leave(self) -> None:
        """Answer until all requests end, then wait until all peers stop listening, or they would see a failure."""
        if not self._begun:
            return
        for block in self.blocks:
            if block.key in self._asked:  # from a step that was begun but will not run
                await self.place(block, await self._asked.pop(block.key))
        await self._barrier(DONE)
        for serving in self._serving:
            serving.cancel()
        for responder in self._responders.values():
            await responder.close()
            await responder.catch_up()
        await self._barrier(CLOSED)

    async def _barrier(self, kind: str) -> None:
        """A barrier over all peers."""
        await decide_at_leader(
            self.world, self._peers, Tag(kind), torch.zeros(1), lambda values: values[0], patient=True
        )

    # ------------------------------------------------------------------------------------------- active workers

    async def _average(self, block: Block, t: int, turn: int) -> Tensor:
        """The parameters of `block` after step t's average, as a new tensor."""
        partner = self._partner(block.owners, turn)
        await self.world.send(partner, Tag(f"{ASK} {block.spec.name}", t), dense(block.x))
        message = await self.world.recv(Tag(MEAN, t, block.key), source=partner)
        return await self.compute("mix", partial(self._answer, block, message), block.nbytes, timing=block.x)

    def _answer(self, block: Block, message: Message) -> Tensor:
        """The mean that came back, or this worker's parameters if the guard rejects it."""
        if not self.guard.on:
            return message.one(block.x)
        return self._usable(block.x, message).get(message.source, block.x.clone())

    def _usable(self, mine: Tensor, message: Message) -> Mapping[Peer, Tensor]:
        read = partial(message.one, mine, finite=False)
        return self.guard.near(message.tag.step, mine, {message.source: read})

    def _partner(self, owners: Owners, turn: int) -> Peer:
        candidates = self._candidates(owners)
        if self._order == "fixed":
            return candidates[turn % len(candidates)]
        draw = torch.randint(len(candidates), (1,), generator=self.world.rng("ad-psgd", self.world.me, turn))
        return candidates[int(draw)]

    def _candidates(self, owners: Owners) -> Sequence[Peer]:
        """The possible partners; on the ring, the right-hand neighbour first."""
        peers = owners.peers
        n = len(owners.peers)
        mine = peers.index(self.world.me)
        candidates = [k for k in range(n) if (k - mine) % 2]
        if self._order == "fixed":
            candidates = [k for k in dict.fromkeys(((mine + 1) % n, (mine - 1) % n)) if k in candidates]
        return [peers[k] for k in candidates]

    def _is_passive(self, block: Block) -> bool:
        return block.owners.peers.index(self.world.me) % 2 == 1

    # ------------------------------------------------------------------------------------------ passive workers

    def mean(self, block: Block, mine: Tensor, message: Message) -> Tensor:
        """The mean of `mine` and a peer's parameters. The terms are checked only if the mean is not finite."""
        if self.guard.on and not self._usable(mine, message):
            return mine.clone()
        theirs = message.one(block.x, finite=False)
        mean = torch.add(mine.to(block.g.dtype), theirs).mul_(0.5).to(block.x.dtype)
        if not finite(mean):
            message.one(block.x)
            self._check_own(block, mine, message.tag.step)
        return mean


class _Responder:
    """Answers averaging requests for one bucket of a passive worker.

    Averages and the worker's own accesses to the bucket are serialised. Each records how many of the other kind came
    before it, which fixes their order in a replay.
    """

    def __init__(self, owner: AdPsgd, block: Block) -> None:
        self._owner = owner
        self._world = owner.world
        self._block = block
        self._averaged: Tensor | None = None  # the averaged parameters, while they differ from `block.x`
        self._answered = self._own = 0  # counts of averages and of own accesses
        self._since: int | None = None  # averages since the current step began; None between steps
        self._changed = asyncio.Event()
        self._lock = asyncio.Lock()  # first come, first served
        self._replies: list[Task[None]] = []

    async def serve(self) -> None:
        world = self._world
        block = self._block
        while True:
            message = await patiently(lambda: world.recv_any(f"{ASK} {block.spec.name}"))
            await self._wait_for_staleness()
            await self._turn("ad-own", self._own, lambda: self._own)
            self._answered += 1
            self._since = None if self._since is None else self._since + 1
            self._changed.set()
            async with self._lock:
                average = partial(self._average, message)
                mean = await self._owner.compute("mix", average, 3.0 * block.nbytes, timing=block.x)
            reply = world.send(message.source, Tag(MEAN, message.tag.step, block.key), dense(mean))
            self._replies = [r for r in self._replies if not r.done()]
            self._replies.append(world.spawn(reply, MEAN))

    async def pull(self) -> None:
        """Apply the averages so far to the parameters, before a step's forward pass."""
        await self._own_turn()
        self._since = 0
        await self.catch_up()

    async def step(self, scale: float) -> None:
        await self._own_turn()
        self._since = None
        async with self._lock:
            await self._owner.step(self._block, scale=scale, base=self._take_averaged())

    async def catch_up(self) -> None:
        async with self._lock:
            ahead = self._take_averaged()
            touched = 2.0 * self._block.nbytes
            await self._owner.compute("place", lambda: ahead is None or self._block.step(ahead, 0.0), touched)

    async def close(self) -> None:
        """Wait until all replies are sent."""
        for reply in self._replies:
            await reply

    async def _wait_for_staleness(self) -> None:
        """Wait until another average would not exceed the staleness bound.

        This waits only for the worker's own step, which waits for no average, so it cannot deadlock.
        """
        limit = self._owner.staleness
        while limit is not None and self._since is not None and self._since >= limit:
            self._changed.clear()
            await self._changed.wait()

    async def _own_turn(self) -> None:
        await self._turn("ad-answered", self._answered, lambda: self._answered)
        self._own += 1
        self._changed.set()

    async def _turn(self, what: str, now: int, count: Callable[[], int]) -> None:
        """Return at once in a live run; in a replay, wait until `count` reaches its recorded value.

        Raises:
            Late: it never does, because the log is from another run.
        """
        due = self._world.decide(f"{what} {self._block.spec.name}", now)
        if now < due:
            turn = f"turn {due} of {what} on {self._block.spec.name}"
            await until(self._changed, lambda: count() >= due, self._world.me, turn, step=due)

    def _average(self, message: Message) -> Tensor:
        mine = self._block.x if self._averaged is None else self._averaged
        self._averaged = self._owner.mean(self._block, mine, message)
        return self._averaged

    def _take_averaged(self) -> Tensor | None:
        ahead = self._averaged
        self._averaged = None
        return ahead


def traits(options: Options | None) -> Traits:
    return replace(AdPsgd.traits, common_count=options is not None and options.count == "common")


kind = "mixing"
strategy = AdPsgd
