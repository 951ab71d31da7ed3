"""Local steps with streamed deltas: `adaptive` with a period. Its docstring has the update rule.

Each round has three parts: the `Exchange`, the `OuterStep` of its owners, and the `RoundClosing` that waits for it.

A member's difference from the agreed weights, less its lead, is both its unsent progress and its compression error, so
a round in flight can be abandoned at any time without losing any work.

The devices of one machine average each piece exactly, and then count as one member. A spare gets the updates and sends
nothing.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial

import torch
from torch import Tensor

from shoal.core.state import Block
from shoal.core.world import Payload, Peer, Tag, Task
from shoal.errors import BadMessage, UserError
from shoal.mixing._base import BaseMixing
from shoal.mixing._protocol import Context, Traits
from shoal.mixing._spares import Spares, window_of
from shoal.mixing.deltas.agreed import AGREED, MOST_UNDONE, agree_on_parameters
from shoal.mixing.deltas.bounds import Bounds
from shoal.mixing.deltas.exchange import DELTAS, Arrived, Exchange, OneHop, TwoHops
from shoal.mixing.deltas.flat_range import FlatRange, dtype_of
from shoal.mixing.deltas.messages import SIGNS, Signs, Sum, decode, empty_rows, encode, encode_slabs, rows_of
from shoal.mixing.deltas.outer_step import OuterStep
from shoal.mixing.deltas.owners import piece_of
from shoal.mixing.deltas.pull import adam_matrices, pull_rate
from shoal.mixing.deltas.round_closing import RoundClosing
from shoal.mixing.deltas.routes import Routes
from shoal.mixing.deltas.undo_log import LARGE_MODEL, Copy, Corrections, Record

WITHIN_MACHINE = "deltas-within-machine"
LEAN_BYTES = 10.0
"""Per parameter: 4 for the agreed weights and 2 for the velocity. One of two owners keeps 2 more, and so do the undo
log and the messages at a period of 2."""


@dataclass(slots=True)
class _Round:
    """Once it is applied, `records` has one for each slab in which it has changed the agreed weights, and `slowest` is
    the earliest step after which a machine has started it."""

    number: int
    piece: FlatRange
    own: Signs
    arrival: Task[Arrived]
    records: list[Record] = field(default_factory=list[Record])
    slowest: int = 0
    version: int = -1


class StreamedDeltas(BaseMixing):
    """It has one of its `Rounds` per step. All buckets change in one computation.

    Args:
        hops, momentum, owners: as in `adaptive.Options`.

    Raises:
        UserError: the buckets have different owners.
    """

    traits = Traits(
        reforms=True, weighs=True, corrects_lr=True, vectors=4, lean_bytes=LEAN_BYTES, common=(AGREED,), agreed=AGREED
    )

    def __init__(
        self, context: Context, period: int, *, hops: int, momentum: float, owners: Mapping[Peer, int]
    ) -> None:
        super().__init__(context)
        world = self.world
        machines = _machines(context, period)
        heads = [*machines]
        self._is_spare = world.me in context.idle
        self._devices = next((devices for devices in machines.values() if world.me in devices), [world.me])
        """The workers of this machine; a spare is by itself."""
        self._period = period
        self._numel = sum(block.numel for block in self.blocks)
        self._dtype = dtype_of(self.blocks)
        is_float32 = all(block.g.dtype == torch.float32 for block in self.blocks)
        self._logs_corrections = is_float32 and self._numel >= LARGE_MODEL
        self._outer_step = OuterStep(context, momentum, period)
        is_pulled = momentum > 0 and context.all_weights and not self._is_spare
        self._pulled = adam_matrices(self.blocks, self._dtype) if is_pulled else []
        self.bounds = Bounds(self.guard, period)
        is_group = len(heads) > 2
        has_owners = hops == 2 and (is_group or momentum > 0)
        piece_bytes = SIGNS.nbytes(self._numel, self._dtype.itemsize) / period
        self._spares = Spares(world, context.idle, window=window_of(piece_bytes * (1 if has_owners else len(heads))))
        frame_bytes = (TwoHops if has_owners else OneHop).FRAME_BYTES
        self._routes = routes = Routes(world, heads, self._devices, self._spares, frame_bytes)
        self._exchange: Exchange = OneHop(self, routes, self.bounds)
        if has_owners:
            sums = {head: sum(owners.get(peer, 0) for peer in devices) for head, devices in machines.items()}
            weights = {head: weight for head, weight in sums.items() if weight} or dict.fromkeys(heads, 1)
            self._exchange = TwoHops(
                self, routes, self.bounds, self._outer_step, weights=weights, numel=self._numel, period=period
            )
        self._overlap = self._exchange.overlap
        has_slack = is_group and world.open  # a run with fixed membership must not depend on the clock
        closes_rounds = has_slack and not self._is_spare
        bundle = self._exchange.bundle
        self._closing = RoundClosing(world, routes, self._overlap, bundle, context.steps) if closes_rounds else None
        self._in_flight = deque[_Round]()
        self._applied = deque[_Round](maxlen=min(MOST_UNDONE, self._overlap + (period if has_slack else 0)))
        self._shifted: set[int] = set()
        """The pieces, by their places in a period, in which rounds have changed the parameters."""
        self._held_back = 0
        self._repair_steps = 0
        self._next: int | None = None
        """The next round to start."""
        self._step = 0
        """The last that has ended."""

    def due(self, t: int) -> list[slice]:
        first = t if self._next is None else self._next
        count = 1 if first <= t else 2  # a member that is behind starts the others' rounds as they come
        return self._cuts(range(first, first + count))

    def take_shifted(self) -> list[slice]:
        cuts = self._cuts(self._shifted)
        self._shifted.clear()
        return cuts

    def _cuts(self, rounds: Iterable[int]) -> list[slice]:
        places = {number % self._period for number in rounds}
        return [self._cut(place) for place in sorted(places)]

    def _cut(self, number: int) -> slice:
        return piece_of(self._numel, self._period, number, self._exchange.bundle, self._exchange.owners)

    def hold_back(self, steps: int) -> None:
        self._held_back = steps

    @property
    def is_catching_up(self) -> bool:
        return self._held_back >= self._period and (not self._applied or bool(self._applied[-1].records))

    def repair(self, steps: int) -> None:
        self._repair_steps = steps

    async def begin(self, t: int) -> int:
        if self._next is None:
            fresh = [block for block in self.blocks if AGREED not in block.mixing_state]

            def prepare() -> None:
                agree_on_parameters(fresh)
                self._outer_step.prepare(self.blocks, self._own_chunks())

            await self.compute("copy", prepare, 2.0 * sum(block.nbytes for block in fresh))
            self._outer_step.plain_until = t + self._repair_steps
            self._next = t
        return t

    async def update(self, block: Block, t: int) -> None:
        if self._is_spare:
            await self.compute(DELTAS, block.drop, block.wire_nbytes)
        else:
            await self.clip_and_step(block, t)

    async def end(self, t: int) -> None:
        assert self._next is not None
        await self._spares.keep_pace(t)
        if self._pulled:
            await self.compute(DELTAS, self._pull, 6.0 * sum(slab.nbytes for slab in self._pulled))
        due, newest = await self._close(t)
        await self._complete(due)
        for number in range(self._next, newest + 1):
            await self._start(number, t, sends=number >= newest - self._overlap and not self._held_back)
        self._next = max(self._next, newest + 1)
        self._step = t
        self._held_back = max(0, self._held_back - 1)
        await self._spares.end(t)

    def _pull(self) -> None:
        for slab in self._pulled:
            slab.shift_parameters(self._outer_step.progress(slab).mul_(-pull_rate(self._period)))

    async def settle(self) -> None:
        """A checkpoint needs nothing that is in flight: a resumed run sends it again."""

    async def apply_overdue(self) -> None:
        await self._complete(self._step - self._overlap)

    async def leave(self) -> None:
        await self._complete(self._next or 0)
        await self._routes.flush()
        await self._spares.leave()

    def merged(self, done: int, peer: Peer) -> int:
        return max(0, self._applied[-1].slowest + 2 - self._period) if self._applied else 0

    # -------------------------------------------------------------------------------------------------- after a failure

    @property
    def undoable_rounds(self) -> int:
        """Survivors of a failure are apart by the rounds that were in flight."""
        is_current = self._applied and all(block.shared_version == self._applied[-1].version for block in self.blocks)
        return len(self._applied) if is_current else 0

    def replaced(self, rounds: int) -> Iterator[tuple[int, Block, slice, Tensor]]:
        by_piece: dict[int, list[tuple[int, _Round]]] = {}
        for age, round_ in enumerate([*reversed(self._applied)][:rounds]):
            if round_.records:
                by_piece.setdefault(round_.piece.start, []).append((age, round_))
        for alike in by_piece.values():
            for k, (_, slab) in enumerate(alike[0][1].piece.slabs()):
                values = slab.read(AGREED)
                for age, round_ in alike:
                    values = round_.records[k].before(values)
                    for (block, cut), part in zip(slab.cuts.items(), slab.split(values), strict=True):
                        yield age, block, cut, part

    async def undo(self, rounds: int) -> None:
        for _ in range(rounds):
            round_ = self._applied.pop()
            await self.compute(DELTAS, partial(self._undo, round_), 8.0 * round_.piece.nbytes)
            self._set_version(round_.version - 1)

    def _undo(self, round_: _Round) -> None:
        for record, (cut, slab) in zip(round_.records, round_.piece.slabs(), strict=False):
            after = slab.read(AGREED)
            before = record.before(after)
            change = before - after
            if round_.own.samples:
                change += _decoded(round_, cut, slab)
            slab.write(AGREED, before)
            slab.shift_parameters(change)
        self._set_version(round_.version - 1)

    def _set_version(self, version: int) -> None:
        """Called inside the computation that changes the agreed weights, so that no failure separates the two. Timing
        mode skips computations, so it is called again afterwards."""
        for block in self.blocks:
            block.shared_version = version

    # ---------------------------------------------------------------------------------------------------------- a round

    async def _close(self, t: int) -> tuple[int, int]:
        """The last rounds to apply and to start after step `t`. A machine's head chooses for all its devices."""
        if self._closing is None:
            return t - self._overlap, t
        head, *others = self._devices
        tag = Tag(WITHIN_MACHINE, t, ("rounds",))
        if self.world.me != head:
            return await self._receive_number(head, tag) - self._overlap, await self._receive_number(head, tag)
        assert self._next is not None
        arrivals = [(each.number, each.arrival) for each in self._in_flight]
        newest = max(await self._closing.wait(t, arrivals), self._next - 1)
        missing = next((number for number, arrival in arrivals if not arrival.done()), self._next)
        due = min(missing - 1, newest - self._overlap)
        for peer in others:
            await self._send_number(peer, tag, due + self._overlap)
            await self._send_number(peer, tag, newest)
        return due, newest

    async def _start(self, number: int, t: int, *, sends: bool) -> None:
        """Start the round `number` after step `t`, with this machine's delta if it `sends` one."""
        world = self.world
        piece = self._piece(number)
        samples = self.context.batch if sends and not self._is_spare else 0
        if len(self._devices) > 1:
            samples = await self._average_devices(number, piece, samples)
        own = Signs(rows=empty_rows(piece, numeric=world.numeric), samples=samples, behind=number - t)
        tag = Tag(DELTAS, number)
        head = self._routes.head
        if world.me != head:
            with self._routes.awaiting(number):
                own = await self._routes.receive_for_machine(tag, head, piece, hops=0)
        else:
            if samples and piece.numel:
                rows = await self.compute(DELTAS, partial(self._encode, piece), 6.0 * piece.nbytes, timing=own.rows)
                own = replace(own, rows=rows)
            self._routes.pass_on(tag, head, own)
        self._in_flight.append(_Round(number, piece, own, self._exchange.start(number, piece, own)))

    def _piece(self, number: int) -> FlatRange:
        cut = self._cut(number)
        return FlatRange(self.blocks, cut.start, cut.stop, self._dtype)

    def _own_chunks(self) -> list[FlatRange]:
        pieces = map(self._piece, range(self._period))
        chunks = [piece.part(cut) for piece in pieces if (cut := self._exchange.own_chunk(piece)) is not None]
        return [slab for chunk in chunks for _, slab in chunk.slabs()]

    def _encode(self, piece: FlatRange) -> Tensor:
        def rows_for(cut: slice, slab: FlatRange) -> Tensor:
            values = self._outer_step.progress(slab)
            for earlier in self._in_flight:
                if earlier.own.samples and (earlier.piece.start, earlier.piece.numel) == (piece.start, piece.numel):
                    values -= _decoded(earlier, cut, slab)
            return encode(values)

        return encode_slabs(piece, rows_for)

    async def _complete(self, last: int) -> None:
        """Receive and apply the rounds in flight up to the number `last`."""
        while self._in_flight and self._in_flight[0].number <= last:
            round_ = self._in_flight[0]
            with self._routes.awaiting(round_.number):
                arrived = await round_.arrival
            round_.slowest = round_.number - max(signs.behind for signs in arrived.values())
            round_.version = max((block.shared_version for block in self.blocks), default=0) + 1
            await self.compute(DELTAS, partial(self._apply, round_, arrived), 8.0 * round_.piece.nbytes)
            if not self.world.numeric:
                self._record(round_)

    def _apply(self, round_: _Round, arrived: Arrived) -> None:
        piece = round_.piece
        if piece.numel and any(signs.samples for signs in arrived.values()):
            update, skipped = self._exchange.update(round_.number, piece, arrived)
            if skipped:  # that work stays in the difference, and is sent again
                round_.own = round_.own.without(skipped)
            round_.records = [self._apply_to_slab(round_, update, cut, slab) for cut, slab in piece.slabs()]
            self._shifted.add(round_.number % self._period)
        self._record(round_)

    def _apply_to_slab(self, round_: _Round, update: Sum, cut: slice, slab: FlatRange) -> Record:
        change = update.part(cut, slab)
        before = slab.read(AGREED)
        if self._logs_corrections:
            after = before + change
            slab.write(AGREED, after)
            record = Corrections.of(before, after, change, partial(update.part, cut, slab))
        else:
            slab.add(AGREED, change)
            record = Copy(before.cpu() if self.blocks[0].is_lean else before)
        shift = self._outer_step.follow(round_.number, slab, change)
        if round_.own.samples:
            shift -= _decoded(round_, cut, slab)
        slab.shift_parameters(shift)
        return record

    def _record(self, round_: _Round) -> None:
        self._set_version(round_.version)
        self._applied.append(self._in_flight.popleft())

    # ----------------------------------------------------------------------------------------- the devices of a machine

    async def _average_devices(self, number: int, piece: FlatRange, samples: int) -> int:
        """Give this machine's devices their mean of `piece`, weighted by their `samples`. Returns the sum of those."""
        world = self.world
        others = [peer for peer in self._devices if peer != world.me]
        tag = Tag(WITHIN_MACHINE, number)
        for peer in others:
            await self._send_number(peer, tag, samples)
        total = samples + sum([await self._receive_number(peer, tag) for peer in others])
        if not total or not piece.numel:
            return total

        for k, (_, slab) in enumerate(piece.slabs()):
            await self._average_slab(Tag(WITHIN_MACHINE, number, ("sum", k)), slab, samples / total)
        return total

    async def _average_slab(self, tag: Tag, slab: FlatRange, weight: float) -> None:
        def weighted() -> Tensor:
            return slab.parameters_less(AGREED).mul_(weight)

        def adopt() -> None:
            slab.shift_parameters(mean.sub_(slab.parameters_less(AGREED)))
            self._shifted.add(tag.step % self._period)

        like = torch.empty(slab.numel, dtype=slab.dtype, device="meta")
        mean = await self.compute(DELTAS, weighted, 5.0 * slab.nbytes, timing=like)
        await self.world.collective("sum", mean, self._devices, tag, nbytes=slab.nbytes)
        await self.compute(DELTAS, adopt, 7.0 * slab.nbytes)

    async def _send_number(self, to: Peer, tag: Tag, number: int) -> None:
        await self.world.send(to, tag, Payload((), 0, str(number)))

    async def _receive_number(self, source: Peer, tag: Tag) -> int:
        text = (await self.world.recv(tag, source=source)).body.codec
        if not (text.isdecimal() and len(text) < 10):
            raise BadMessage(source, tag.step, f"{tag.kind}: not readable")
        return int(text)


def _decoded(round_: _Round, cut: slice, slab: FlatRange) -> Tensor:
    """This machine's own delta, in one of the slabs of its piece."""
    return decode([(1.0, rows_of(round_.own.rows, cut))], slab)


def _machines(context: Context, period: int) -> dict[Peer, list[Peer]]:
    """The head of each machine that trains → its devices."""
    holders = {block.owners.peers for block in context.blocks} or {(context.world.me,)}
    if len(holders) > 1:
        problem = "the pipeline replicas are split differently, so their deltas would not match"
        raise UserError(problem, key="mixing.period", value=period, hint="write 0")
    machines: dict[object, list[Peer]] = {}
    for peer in holders.pop():
        if peer not in context.idle:
            machines.setdefault(context.machines.get(peer, peer), []).append(peer)
    return {devices[0]: devices for devices in machines.values()}
