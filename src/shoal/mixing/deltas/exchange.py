"""Turns the machines' deltas of a round into the update that all members apply, in one hop or in two.

In one hop each machine sends its delta to all others, and each takes the mean. In two hops it sends each chunk to its
owner, which takes the mean and the outer step, and sends the signs of that update to all. A member then uploads about
two pieces per round, however large the group is.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import replace
from functools import cache, partial

from shoal.core.world import Peer, Tag, Task, Work
from shoal.mixing._base import BaseMixing
from shoal.mixing.deltas.agreed import OVERLAP
from shoal.mixing.deltas.bounds import Bounds
from shoal.mixing.deltas.flat_range import FlatRange, dtype_of
from shoal.mixing.deltas.messages import Signs, Sum, empty_rows, encode_slabs, joined, magnitudes_of
from shoal.mixing.deltas.outer_step import OuterStep
from shoal.mixing.deltas.owners import bundle_of, chunks_of, overlap_of
from shoal.mixing.deltas.pull import adam_matrices
from shoal.mixing.deltas.routes import Routes

DELTAS = "deltas"
UPDATES = "updates"

Arrived = Mapping[Peer, Signs]
"""The messages from which a round's update follows, by sender."""


class Exchange(ABC):
    """One worker's part in the rounds of one membership epoch."""

    overlap = OVERLAP
    """The steps from the start of a round to its update."""
    bundle = 1
    """The consecutive pieces that one round carries."""
    owners = 1
    """The members among which a piece is divided."""

    def __init__(self, mixing: BaseMixing, routes: Routes, bounds: Bounds) -> None:
        self._world = mixing.world
        self._guard = mixing.guard
        self._routes = routes
        self._bounds = bounds
        self._embeddings = adam_matrices(mixing.blocks, dtype_of(mixing.blocks))

    @abstractmethod
    def start(self, t: int, piece: FlatRange, own: Signs) -> Task[Arrived]:
        """Run round `t` in the background. `own` is this machine's delta."""

    @abstractmethod
    def update(self, t: int, piece: FlatRange, arrived: Arrived) -> tuple[Sum, list[slice]]:
        """The change of the agreed weights, with the same bits on all members, and the chunks whose updates it leaves
        out as faulty. Call it inside a computation."""

    def own_chunk(self, piece: FlatRange) -> slice | None:
        """The elements of `piece` whose outer step this worker takes."""
        return None

    def _mean(self, t: int, span: FlatRange, deltas: Arrived) -> tuple[Sum, float]:
        """The mean of the bounded `deltas`, weighted by their samples, and their usual size."""
        samples = {sender: delta.samples for sender, delta in deltas.items() if delta.samples}
        magnitudes = {sender: magnitudes_of(deltas[sender].rows, span) for sender in samples}
        is_sparse = any(each.overlaps(span) for each in self._embeddings)
        factors, usual = self._bounds.contributions(t, magnitudes, samples, is_sparse=is_sparse)
        batch = sum(samples.values())
        terms = [(factors[sender] * count / batch, deltas[sender].rows) for sender, count in samples.items()]
        return Sum(terms), usual


class OneHop(Exchange):
    FRAME_BYTES = 1 << 10

    def start(self, t: int, piece: FlatRange, own: Signs) -> Task[Arrived]:
        routes = self._routes
        tag = Tag(DELTAS, t)
        sends = routes.publish(tag, own) if self._world.me in routes.heads else []

        async def gather() -> Arrived:
            deltas = {
                head: own if head == routes.head else await routes.receive_for_machine(tag, head, piece, hops=1)
                for head in routes.heads
            }
            for send in sends:
                await send
            return deltas

        return self._world.spawn(gather(), DELTAS)

    def update(self, t: int, piece: FlatRange, arrived: Arrived) -> tuple[Sum, list[slice]]:
        return self._mean(t, piece, arrived)[0], []


class TwoHops(Exchange):
    """Args:
    weights: head → the relative size of its chunks, for those that own any.
    numel: of all buckets.
    """

    FRAME_BYTES = 1 << 16

    def __init__(
        self,
        mixing: BaseMixing,
        routes: Routes,
        bounds: Bounds,
        outer_step: OuterStep,
        *,
        weights: Mapping[Peer, float],
        numel: int,
        period: int,
    ) -> None:
        super().__init__(mixing, routes, bounds)
        self._outer_step = outer_step
        self._owners = [*weights]
        self._chunks = cache(partial(chunks_of, weights=weights))
        self._duty: Task[Signs] | None = None
        """That for the latest round in which this worker owns a chunk."""
        self.overlap = overlap_of(period, is_urgent=outer_step.orthogonalises and mixing.context.all_weights)
        self.owners = len(weights)
        self.bundle = bundle_of(numel, period, len(weights))

    def own_chunk(self, piece: FlatRange) -> slice | None:
        return self._chunks(piece.numel).get(self._world.me)

    def start(self, t: int, piece: FlatRange, own: Signs) -> Task[Arrived]:
        world = self._world
        routes = self._routes
        # An empty piece has one owner, so that its round still needs every member.
        chunks = self._chunks(piece.numel) or {self._owners[t // self.bundle % len(self._owners)]: slice(0, 0)}
        for owner, cut in chunks.items() if world.me in routes.heads else ():
            routes.send(Tag(DELTAS, t), own.chunk(cut), [owner])
        duty = None
        if (cut := chunks.get(world.me)) is not None:
            duty = self._duty = world.spawn(self._own(t, piece.part(cut), own.chunk(cut), self._duty), UPDATES)

        async def update_of(owner: Peer) -> Signs:
            if duty is not None and owner == world.me:
                return await duty
            return await routes.receive_for_machine(Tag(UPDATES, t), owner, piece.part(chunks[owner]), hops=2)

        async def gather() -> Arrived:
            return {owner: await update_of(owner) for owner in chunks}

        return world.spawn(gather(), UPDATES)

    async def _own(self, t: int, chunk: FlatRange, own: Signs, earlier: Task[Signs] | None) -> Signs:
        """An owner's duty. It waits only for its `earlier` duty, and the owner's steps do not wait for its lane."""
        routes = self._routes
        me = self._world.me
        if earlier is not None:
            await earlier
        tag = Tag(DELTAS, t)
        deltas = {head: own if head == me else await routes.receive(tag, head, chunk, hops=1) for head in routes.heads}
        update = Signs(
            rows=empty_rows(chunk, numeric=self._world.numeric),
            samples=sum(delta.samples for delta in deltas.values()),
            behind=max(delta.behind for delta in deltas.values()),
        )

        def step() -> Signs:
            mean, usual = self._mean(t, chunk, deltas)
            rounded = float(f"{usual:.3g}")  # as the others will read it
            rows = encode_slabs(chunk, lambda cut, slab: self._outer_step.take(t, slab, mean.part(cut, slab)))
            return replace(update, rows=rows, usual=rounded)

        if update.samples and chunk.numel:
            flops = self._outer_step.flops_per_element * chunk.numel
            work = Work(UPDATES, flops=flops, touched_bytes=(10.0 + 3 * len(deltas)) * chunk.nbytes, lane="serve")
            update = await self._world.run(step, work, timing=update)
            self._guard.flush()
        routes.publish(Tag(UPDATES, t), update)
        routes.pass_on(Tag(UPDATES, t), me, update)
        return update

    def update(self, t: int, piece: FlatRange, arrived: Arrived) -> tuple[Sum, list[slice]]:
        counted = {owner: update for owner, update in arrived.items() if update.samples}
        magnitudes = {owner: magnitudes_of(update.rows, piece) for owner, update in counted.items()}
        factors = self._bounds.updates(t, magnitudes, {owner: update.usual for owner, update in counted.items()})
        rows = joined([(factors.get(owner, 0.0), each.rows) for owner, each in arrived.items()], piece)
        chunks = self._chunks(piece.numel)
        return Sum([(1.0, rows)]), [chunks[owner] for owner, factor in factors.items() if not factor]
