"""Base class of algorithms that average parameters, with the weights of W(t) or equally over a group."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor

from shoal.compress import parse
from shoal.compress.none import is_dense
from shoal.core.state import Block
from shoal.core.world import Message, Owners, Payload, Peer, Tag, Task, dense
from shoal.errors import Diverged, UserError
from shoal.mixing._base import BaseMixing, topology_of
from shoal.mixing._protocol import Context
from shoal.mixing._residuals import rounds_met
from shoal.mixing._two_hops import CompressedSum
from shoal.mixing.fit import GLOBAL_CODEC
from shoal.tensors.finite import finite
from shoal.topology import Topology, tree


@dataclass(frozen=True, slots=True)
class RelayNode:
    """This worker's place in one source's relay tree; `parent` is None at the source."""

    parent: Peer | None
    children: Sequence[Peer]


@dataclass(frozen=True, slots=True)
class MixingRow:
    """This worker's row of W(t): weights (including its own), out-neighbours and, if any, its averaging group.

    `relays` gives its place in each source's tree, or is None if all messages go directly.
    """

    takes: Mapping[Peer, float]
    gives: Sequence[Peer]
    group: Sequence[Peer] | None
    relays: Mapping[Peer, RelayNode] | None = None

    @property
    def alone(self) -> bool:
        return len(self.takes) == 1 and not self.gives


class Averaging(BaseMixing):
    """An algorithm whose workers have separate parameters and average them, over a topology or globally.

    Optimizer state stays local: also averaging Adam's second moments did not lower the loss.

    Raises:
        UserError: the traits require a topology, and there is none.
    """

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.topology = topology_of(context) if self.traits.topology else context.topology
        self._row: tuple[int, Owners, MixingRow] | None = None

    def coded_sum(self, name: str) -> CompressedSum | None:
        """A global sum of parameter deltas in the codec `name`; None for "none".

        Raises:
            UserError: a codec is combined with a topology or a robust mean.
        """
        codec = parse(name)
        if is_dense(codec):
            return None
        if self.guard.robust:
            problem = "a robust mean needs each worker's contribution, but with a codec only sums are sent"
            raise UserError(problem, key="mixing.codec", value=codec.name, hint='write mixing.name = "sparse-loco"')
        if self.topology is not None:
            raise UserError(GLOBAL_CODEC.why, key=GLOBAL_CODEC.key, value=codec.name, hint=GLOBAL_CODEC.mend)
        return CompressedSum(self.world, codec, feedback=True, number=rounds_met)

    def row(self, owners: Owners, t: int) -> MixingRow:
        """This worker's row of W(t), cached for the step. Without a topology all owners form one group."""
        if self._row is None or self._row[0] != t or self._row[1] is not owners:
            where = (owners.peers, owners.island, t, self.world.me)
            if self.topology is None:
                n = len(owners.peers)
                others = [peer for peer in owners.peers if peer != self.world.me]
                row = MixingRow(dict.fromkeys(owners.peers, 1 / n), others, owners.peers)
            else:
                group = self.topology.group(*where)
                relays = self._relays(self.topology, owners, t)
                row = MixingRow(self.topology.takes(*where), self.topology.gives(*where), group, relays)
            self._row = (t, owners, row)
        return self._row[2]

    async def mix(self, block: Block, t: int, row: MixingRow, source: Tensor | None = None) -> Tensor:
        """This worker's row of ``W X`` as a new tensor, where X stacks every worker's `source` (default `block.x`).

        `source` must not be written until this returns.
        """
        return await self.exchange(block, Tag("mix", t, block.key), row, block.x if source is None else source)

    async def exchange(self, block: Block, tag: Tag, row: MixingRow, source: Tensor) -> Tensor:
        """`mix` with an explicit tag, for steps with several rounds."""
        if row.group is not None and len(row.group) > 2 and not self.guard.robust:
            return await self.average(block, row.group, tag, source)
        messages, sends = await self.swap(tag, row, dense(source))
        reuse = row.relays is None  # received tensors are not being forwarded
        combine = partial(self._combine, block, row.takes, messages, tag.step, source, reuse=reuse)
        mixed = await self.compute("mix", combine, (len(messages) + 2) * source.nbytes, timing=source)
        for send in sends:
            await send
        return mixed

    async def swap(self, tag: Tag, row: MixingRow, body: Payload) -> tuple[dict[Peer, Message], Sequence[Task[None]]]:
        """Send `body` to the out-neighbours; return the received messages in peer order, and the pending sends."""
        if row.relays is not None:
            return await self._swap_by_relays(tag, row, row.relays, body)
        return await self.swap_direct(tag, row.gives, row.takes, body)

    async def _swap_by_relays(
        self, tag: Tag, row: MixingRow, relays: Mapping[Peer, RelayNode], body: Payload
    ) -> tuple[dict[Peer, Message], Sequence[Task[None]]]:
        """`swap` through relays. A message is tagged with, and attributed to, its original source."""
        sends: list[Task[None]] = []

        async def forward(owner: Peer, relay: RelayNode) -> Message:
            relay_tag = Tag(tag.kind, tag.step, (*tag.part, owner))
            held = body
            if relay.parent is not None:
                held = (await self.world.recv(relay_tag, source=relay.parent)).body
            sends.extend(self.world.spawn(self.world.send(to, relay_tag, held), "mix") for to in relay.children)
            return Message(owner, relay_tag, held)

        passing = {owner: self.world.spawn(forward(owner, relay), "mix") for owner, relay in sorted(relays.items())}
        messages = {owner: await task for owner, task in passing.items()}
        return {owner: messages[owner] for owner in sorted(row.takes) if owner != self.world.me}, sends

    def _relays(self, topology: Topology, owners: Owners, t: int) -> Mapping[Peer, RelayNode] | None:
        """This worker's place in each owner's relay tree; None without relays."""
        peers = owners.peers
        me = self.world.me
        if not getattr(topology, "relays", ()):
            return None
        found: dict[Peer, RelayNode] = {}
        for owner in peers:
            parents = tree(topology, peers, owners.island, t, owner)
            children = [child for child, parent in sorted(parents.items()) if parent == me]
            if owner == me or me in parents:
                found[owner] = RelayNode(parents.get(me), children)
        return found

    async def average(
        self,
        block: Block,
        group: Sequence[Peer],
        tag: Tag,
        source: Tensor,
        *,
        coded: CompressedSum | None = None,
        centre: Callable[[], Tensor] | None = None,
    ) -> Tensor:
        """The mean of `source` over `group`, by a collective on a copy, or by `coded` over all owners.

        A robust mean needs the individual contributions, so they are sent all-to-all; it starts from `centre` (zero).
        """
        if self.guard.robust and len(group) > 1:
            return await self._robust_average(block, group, tag, source, centre or partial(torch.zeros_like, source))
        touched = 2.0 * source.nbytes
        total = await self.compute("mix", partial(self._copy, block, tag.step, source), touched, timing=source)
        if len(group) == 1:
            return total
        if coded is not None:
            await coded(block, total, tag.step, kind=tag.kind)
        else:
            nbytes = source.numel() * block.g.element_size()
            await self.world.collective("sum", total, group, tag, nbytes=nbytes)
        return await self.compute("mix", partial(_divide, total, group, tag), touched, timing=total)

    async def _robust_average(
        self, block: Block, group: Sequence[Peer], tag: Tag, source: Tensor, centre: Callable[[], Tensor]
    ) -> Tensor:
        others = [peer for peer in group if peer != self.world.me]
        messages, sends = await self.swap_direct(tag, others, group, dense(source))

        def mean() -> Tensor:
            self._check_own(block, source, tag.step)
            reads = {peer: partial(message.one, source, finite=False) for peer, message in messages.items()}
            every = {self.world.me: lambda: source, **reads}
            alike = dict.fromkeys(group, 1.0)
            found = self.guard.mean(tag.step, every, alike, centre=centre())
            return found.to(block.g.dtype)

        found = await self.compute("mix", mean, (len(group) + 1.0) * source.nbytes, timing=source)
        for send in sends:
            await send
        return found

    async def place(self, block: Block, x: Tensor) -> None:
        """Set `block.x` to `x`."""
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
        """The weighted sum in peer order, independent of arrival order; 16-bit parameters are summed in float32.

        The terms are checked individually only if the sum is not finite.

        Args:
            reuse: the result may overwrite a received tensor.
        """
        used = {peer: message for peer, message in messages.items() if peer in takes}
        reads = {peer: partial(message.one, source, finite=False) for peer, message in used.items()}
        if self.guard.on:
            self._check_own(block, source, t)
            received = self.guard.near(t, source, reads)
            takes = without_missing(takes, self.world.me, received)
            if self.guard.robust:
                others = {peer: x.to(block.g.dtype) for peer, x in received.items()}
                return self.guard.row(source.to(block.g.dtype), others, takes)
        else:
            received = {peer: read() for peer, read in reads.items()}
        parts = [(received.get(peer, source), takes[peer]) for peer in sorted(takes)]  # every row has a diagonal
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
        """Raise `Diverged` in this worker's name if `x` is not finite, before a peer has to report it."""
        if not finite(x):
            raise Diverged(f"peer {self.world.me!r} at step {t}: the parameters of {block.spec.name} are not finite")


def without_missing(takes: Mapping[Peer, float], me: Peer, found: Mapping[Peer, Tensor]) -> Mapping[Peer, float]:
    """The row `takes` without peers missing from `found`; their weight moves to `me`."""
    missing = [peer for peer in takes if peer != me and peer not in found]
    if not missing:
        return takes
    kept = {peer: weight for peer, weight in takes.items() if peer not in missing}
    return kept | {me: kept[me] + sum(takes[peer] for peer in missing)}


def _divide(total: Tensor, group: Sequence[Peer], tag: Tag) -> Tensor:
    if not finite(total):
        raise Diverged(f"step {tag.step}: the mean of {', '.join(group)} is not finite")
    return total.div_(len(group))
