"""What averages parameters: with the neighbours of a step, in the weights of W(t), or with a whole group alike."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor

from shoal.compress import parse
from shoal.core.state import Block
from shoal.core.world import Message, Owners, Payload, Peer, Tag, Task, dense
from shoal.errors import Diverged, UserError
from shoal.mixing._base import Base, topology_of
from shoal.mixing._protocol import Context
from shoal.mixing._residuals import rounds_met
from shoal.mixing._two_hops import CodedSum
from shoal.topology import Topology, tree
from shoal.utils.finite import finite


@dataclass(frozen=True, slots=True)
class Relay:
    """How somebody's parameters come to me (None: they are mine), and to whom I hand them on."""

    parent: Peer | None
    children: Sequence[Peer]


@dataclass(frozen=True, slots=True)
class Row:
    """What W(t) means for me: whom I take from (me included) and give to, or the group that I average with.

    `relays` says how parameters travel, by whose they are, where they do not all come straight.
    """

    takes: Mapping[Peer, float]
    gives: Sequence[Peer]
    group: Sequence[Peer] | None
    relays: Mapping[Peer, Relay] | None = None

    @property
    def alone(self) -> bool:
        return len(self.takes) == 1 and not self.gives


class Averaging(Base):
    """A mixing whose workers hold parameters of their own and average them, by a topology or all with all.

    Optimizer state stays with its worker: averaging Adam's second moments, too, did not lower the loss.

    Raises:
        UserError: its traits say that it needs a topology, and there is none.
    """

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.topology = topology_of(context) if self.traits.topology else context.topology
        self._row: tuple[int, Owners, Row] | None = None

    def coded_sum(self, name: str) -> CodedSum | None:
        """What sums over all, in this codec, how far each has moved since all met; None for one that loses nothing.

        Raises:
            UserError: there are a topology and a codec, or the codec's sums would hide what each has sent.
        """
        codec = parse(name)
        if codec.lossless:
            return None
        if self.guard.robust:
            problem = "a mean that judges what each worker sends cannot be of sums, and in a codec sums travel"
            raise UserError(problem, key="mixing.codec", value=codec.name, hint='write mixing.name = "sparse-loco"')
        if self.topology is not None:
            problem = "what workers moved can only be averaged over all: neighbours begin a round at different places"
            hint = 'leave mixing.topology out, or write mixing.name = "choco"'
            raise UserError(problem, key="mixing.codec", value=codec.name, hint=hint)
        return CodedSum(self.world, codec, feedback=True, number=rounds_met)

    def row(self, owners: Owners, t: int) -> Row:
        """My row of W(t); all blocks of a step share it. Without a topology all are one group."""
        if self._row is None or self._row[0] != t or self._row[1] is not owners:
            where = (owners.peers, owners.island, t, self.world.me)
            if self.topology is None:
                n, others = len(owners.peers), [peer for peer in owners.peers if peer != self.world.me]
                row = Row(dict.fromkeys(owners.peers, 1 / n), others, owners.peers)
            else:
                group = self.topology.group(*where)
                relays = self._relays(self.topology, owners, t)
                row = Row(self.topology.takes(*where), self.topology.gives(*where), group, relays)
            self._row = (t, owners, row)
        return self._row[2]

    async def mix(self, block: Block, t: int, row: Row, source: Tensor | None = None) -> Tensor:
        """My row of ``W X`` for `block`, in a tensor of its own; X is `source` of every worker, or `block.x`.

        Nobody may write `source` until it returns.
        """
        return await self.exchange(block, Tag("mix", t, block.key), row, block.x if source is None else source)

    async def exchange(self, block: Block, tag: Tag, row: Row, source: Tensor) -> Tensor:
        """The same in messages with this tag, where a step has several rounds."""
        if row.group is not None and len(row.group) > 2 and not self.guard.robust:
            return await self.average(block, row.group, tag, source)
        messages, sends = await self.swap(tag, row, dense(source))
        reuse = row.relays is None  # what came is nobody else's
        combine = partial(self._combine, block, row.takes, messages, tag.step, source, reuse=reuse)
        mixed = await self.compute("mix", combine, (len(messages) + 2) * _nbytes(source), timing=source)
        for send in sends:
            await send
        return mixed

    async def swap(self, tag: Tag, row: Row, body: Payload) -> tuple[dict[Peer, Message], Sequence[Task[None]]]:
        """Send `body` to all who take it; what I take, in the order of peers, and what is still being sent."""
        if row.relays is not None:
            return await self._swap_by_relays(tag, row, row.relays, body)
        return await self.swap_straight(tag, row.gives, row.takes, body)

    async def _swap_by_relays(
        self, tag: Tag, row: Row, relays: Mapping[Peer, Relay], body: Payload
    ) -> tuple[dict[Peer, Message], Sequence[Task[None]]]:
        """Every message says whose parameters it has, and is taken for theirs, whoever hands it on."""
        sends: list[Task[None]] = []

        async def pass_on(owner: Peer, relay: Relay) -> Message:
            its = Tag(tag.kind, tag.step, (*tag.part, owner))
            held = body
            if relay.parent is not None:
                held = (await self.world.recv(its, source=relay.parent)).body
            sends.extend(self.world.spawn(self.world.send(to, its, held), "mix") for to in relay.children)
            return Message(owner, its, held)

        passing = {owner: self.world.spawn(pass_on(owner, relay), "mix") for owner, relay in sorted(relays.items())}
        messages = {owner: await task for owner, task in passing.items()}
        return {owner: messages[owner] for owner in sorted(row.takes) if owner != self.world.me}, sends

    def _relays(self, topology: Topology, owners: Owners, t: int) -> Mapping[Peer, Relay] | None:
        """My place in the trees of all owners; None where everything goes straight."""
        peers, me = owners.peers, self.world.me
        if not getattr(topology, "relays", ()):
            return None
        found: dict[Peer, Relay] = {}
        for owner in peers:
            way = tree(topology, peers, owners.island, t, owner)
            children = [child for child, parent in sorted(way.items()) if parent == me]
            if owner == me or me in way:
                found[owner] = Relay(way.get(me), children)
        return found

    async def average(
        self,
        block: Block,
        group: Sequence[Peer],
        tag: Tag,
        source: Tensor,
        *,
        coded: CodedSum | None = None,
        centre: Callable[[], Tensor] | None = None,
    ) -> Tensor:
        """The mean of `source` over `group`, by a collective on a copy. `coded` sums over all owners of a block. Sums
        hide what each has brought; a robust mean has everybody send it to everybody, and looks for it near `centre`
        (zero)."""
        if self.guard.robust and len(group) > 1:
            return await self._hear_all(block, group, tag, source, centre or partial(torch.zeros_like, source))
        touched = 2.0 * _nbytes(source)
        total = await self.compute("mix", partial(self._copy, block, tag.step, source), touched, timing=source)
        if len(group) == 1:
            return total
        if coded is not None:
            await coded(block, total, tag.step, kind=tag.kind)
        else:
            nbytes = source.numel() * block.g.element_size()
            await self.world.collective("sum", total, group, tag, nbytes=nbytes)
        return await self.compute("mix", partial(_divide, total, group, tag), touched, timing=total)

    async def _hear_all(
        self, block: Block, group: Sequence[Peer], tag: Tag, source: Tensor, centre: Callable[[], Tensor]
    ) -> Tensor:
        others = [peer for peer in group if peer != self.world.me]
        messages, sends = await self.swap_straight(tag, others, group, dense(source))

        def mean() -> Tensor:
            self._check_own(block, source, tag.step)
            reads = {peer: partial(message.one, source, finite=False) for peer, message in messages.items()}
            every, alike = {self.world.me: lambda: source, **reads}, dict.fromkeys(group, 1.0)
            found = self.guard.mean(tag.step, every, alike, centre=centre())
            return found.to(block.g.dtype)

        found = await self.compute("mix", mean, (len(group) + 1.0) * _nbytes(source), timing=source)
        for send in sends:
            await send
        return found

    async def place(self, block: Block, x: Tensor) -> None:
        """`block.x` becomes `x`."""
        await self.compute("place", partial(block.step, x, 0.0), 2.0 * block.nbytes)

    def _combine(
        self,
        block: Block,
        takes: Mapping[Peer, float],
        messages: Mapping[Peer, Message],
        t: int,
        source: Tensor,
        *,
        reuse: bool = False,
    ) -> Tensor:
        """The weighted sum in the order of peers, whatever arrived first; 16-bit parameters are summed in float32.

        Only a sum that is not finite has its parts looked at, one by one.

        Args:
            reuse: the memory of the messages may become the sum's.
        """
        used = {peer: message for peer, message in messages.items() if peer in takes}
        reads = {peer: partial(message.one, source, finite=False) for peer, message in used.items()}
        if self.guard.on:
            self._check_own(block, source, t)
            received = self.guard.near(t, source, reads)
            takes = among(takes, self.world.me, received)
            if self.guard.robust:
                others = {peer: x.to(block.g.dtype) for peer, x in received.items()}
                return self.guard.row(source.to(block.g.dtype), others, takes)
        else:
            received = {peer: read() for peer, read in reads.items()}
        parts = [(received.get(peer, source), takes[peer]) for peer in sorted(takes)]  # every row has my own peer
        dtype = block.g.dtype
        if len(parts) == 2 and parts[0][1] + parts[1][1] == 1.0 and source.dtype == dtype:
            (a, _), (b, share) = parts  # pairs are the most frequent rows: one pass instead of two
            mixed = torch.lerp(a, b, share, out=next(iter(received.values())) if reuse else None)
        else:
            mixed = torch.mul(parts[0][0].to(dtype), parts[0][1])
            for part, weight in parts[1:]:
                mixed.add_(part, alpha=weight)
        if not finite(mixed):
            self._check_own(block, source, t)
            for peer in received:
                messages[peer].one(source)
            self._check_own(block, mixed, t)
        return mixed

    def _copy(self, block: Block, t: int, source: Tensor) -> Tensor:
        self._check_own(block, source, t)
        return source.to(block.g.dtype, copy=True)

    def _check_own(self, block: Block, x: Tensor, t: int) -> None:
        """If `x` is not finite, it is mine that is to blame: say so before anybody else must."""
        if not finite(x):
            raise Diverged(f"peer {self.world.me!r} at step {t}: the parameters of {block.spec.name} are not finite")


def among(takes: Mapping[Peer, float], me: Peer, found: Mapping[Peer, Tensor]) -> Mapping[Peer, float]:
    """My row without those whose parameters cannot be used: their weight is mine."""
    missing = [peer for peer in takes if peer != me and peer not in found]
    if not missing:
        return takes
    kept = {peer: weight for peer, weight in takes.items() if peer not in missing}
    return kept | {me: kept[me] + sum(takes[peer] for peer in missing)}


def _nbytes(source: Tensor) -> int:
    return source.numel() * source.element_size()


def _divide(total: Tensor, group: Sequence[Peer], tag: Tag) -> Tensor:
    if not finite(total):
        raise Diverged(f"step {tag.step}: the mean of {', '.join(group)} is not finite")
    return total.div_(len(group))
