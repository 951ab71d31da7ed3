"""Moves training state, keyed by parameter name, to the members that need it under a new plan.

The state after a step exists in *shards*, one for each worker that trained then: live in its memory, or in checkpoints
on several disks. `newest` finds the latest state whose shards the members still have, `sources` picks a provider for
each shard, and `take` requests this worker's parameters from them, one bucket at a time.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial, reduce
from operator import or_

from torch import Tensor

from shoal.core.decisions import read, to_payload
from shoal.core.state import Block, merge, snapshot, transfer
from shoal.core.state.layout import slice_key
from shoal.core.world import Payload, Peer, Tag, Work, World
from shoal.errors import BadMessage, UserError
from shoal.models import weight_files
from shoal.runtime.worker.census import TRANSFER_S
from shoal.runtime.worker.setup import Parts
from shoal.utils import slices

WANT, GIVE = "state-want", "state-give"
Shard = Mapping[str, weight_files.Source | int | float]
"""``"FIELD/NAME"`` → value, as in a checkpoint; tensors may still be in a file."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Version:
    """The states that one epoch computes. Shards of different versions are never combined.

    Args:
        covers: shard → a hexadecimal bit mask of what it contains. Shards whose masks cover all bits are a whole state.
        equal: a parameter has the same state in every shard that has it, so one of them is enough.
    """

    name: str
    covers: Mapping[Peer, str]
    equal: bool

    @classmethod
    def of(cls, name: str, contents: Mapping[Peer, Collection[str]], *, equal: bool) -> Version:
        """The version whose shards have these `contents`.

        Args:
            contents: shard → the names of its parameters and buffers.
        """
        if not equal:  # every shard counts
            contents = {peer: [peer] for peer in contents}
        bit = {each: 1 << n for n, each in enumerate(sorted({each for names in contents.values() for each in names}))}
        covers = {peer: f"{sum(bit[each] for each in names):x}" for peer, names in contents.items()}
        return cls(name=name, covers=covers, equal=equal)

    def mask(self, shards: Iterable[Peer]) -> int:
        return reduce(or_, (int(self.covers[shard], 16) for shard in shards), 0)

    def is_whole(self, shards: Iterable[Peer]) -> bool:
        return self.mask(shards) == self.mask(self.covers)


@dataclass(frozen=True, slots=True, kw_only=True)
class Held:
    """The `shards` that a member has of the state after `step` steps: `saved` in a checkpoint, or live."""

    version: Version
    step: int
    shards: tuple[Peer, ...]
    saved: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class State:
    """A state of which these `holders` have these shards."""

    version: Version
    step: int
    saved: bool
    holders: Mapping[Peer, tuple[Peer, ...]]

    @property
    def shards(self) -> set[Peer]:
        return {shard for shards in self.holders.values() for shard in shards}


def states(holdings: Mapping[Peer, Iterable[Held]]) -> list[State]:
    """All states of which members have shards, the latest first; at one step, checkpoints before live states."""
    found: dict[tuple[int, bool, str], tuple[Version, dict[Peer, tuple[Peer, ...]]]] = {}
    for peer in sorted(holdings):
        for held in holdings[peer]:
            found.setdefault((held.step, held.saved, held.version.name), (held.version, {}))[1][peer] = held.shards
    ordered = sorted(found.items(), key=lambda item: item[0], reverse=True)
    return [State(version=v, step=step, saved=saved, holders=holders) for (step, saved, _), (v, holders) in ordered]


def newest(holdings: Mapping[Peer, Iterable[Held]]) -> State | None:
    """The latest whole state; None if there is none."""
    return next((state for state in states(holdings) if state.version.is_whole(state.shards)), None)


def sources(state: State, nearest_first: Sequence[Peer]) -> dict[Peer, Peer]:
    """Shard → the member to ask for it, for just enough shards to make a complete state."""
    found: dict[Peer, Peer] = {}
    for peer in nearest_first:
        for shard in state.holders.get(peer, ()):
            if state.version.mask([shard]) & ~state.version.mask(found):
                found[shard] = peer
    return found


def live(parts: Parts) -> Shard:
    """This worker's shard, as views of the trained tensors."""
    assert parts.loaded is not None
    tensors, scalars = snapshot.capture(parts.loaded.model, parts.trainer.blocks)
    return {**tensors, **scalars}


def contents(shard: Shard) -> list[str]:
    """The parameters and buffers in `shard`."""
    return sorted(name for field, _, name in (key.partition("/") for key in shard) if field == snapshot.MODEL)


async def serve(world: World, to: Peer, shards: Mapping[Peer, Shard]) -> None:
    """Answer the requests of `to` until it has all that it needs."""
    while wanted := read(await world.recv(_tag(world, WANT), source=to, within=TRANSFER_S), {}):
        try:
            pack = partial(_packed, shards[wanted["shard"]], [str(name) for name in wanted["names"]])
        except (LookupError, TypeError) as error:
            raise BadMessage(to, 0, f"{WANT}: not readable") from error
        await world.send(to, _tag(world, GIVE), await world.run(pack, Work("copy", lane="serve", slow=True)))


async def take(
    world: World, parts: Parts, state: State, source: Mapping[Peer, Peer], mine: Mapping[Peer, Shard]
) -> None:
    """Load the local buckets and buffers from `state`.

    Args:
        source: see `sources`.
        mine: the shards of `state` that this worker has.
    """
    assert parts.loaded is not None
    blocks, work = parts.trainer.blocks, Work("take", lane="update", slow=True)
    here = [mine[shard] for shard, peer in source.items() if peer == world.me]
    local = {name for shard in here for name in contents(shard)}
    for block in [*blocks, None]:
        keys = snapshot.outside(parts.loaded.model, blocks) if block is None else map(slice_key, block.spec.slices)
        names = list(keys)
        complete = not names or (state.version.equal and local.issuperset(names))
        remote = {} if complete else {shard: peer for shard, peer in source.items() if peer != world.me}
        for shard, peer in remote.items():
            await world.send(peer, _tag(world, WANT), to_payload({"shard": shard, "names": names}))
        came = [await world.recv(_tag(world, GIVE), source=peer, within=TRANSFER_S) for peer in remote.values()]
        try:
            await world.run(partial(_install, parts, block, names, here, [*map(transfer.unpack, came)]), work)
        except UserError as error:
            raise BadMessage(came[0].source, state.step, f"{GIVE}: {error}") if came else error from error


async def release(world: World, holders: Iterable[Peer]) -> None:
    """Tell the `holders` that this worker has no more requests."""
    for peer in holders:
        if peer != world.me:
            await world.send(peer, _tag(world, WANT), to_payload({}))


def _tag(world: World, kind: str) -> Tag:
    return Tag(kind, part=(world.members.epoch,))


def _selected(shard: Shard, names: Collection[str]) -> transfer.State:
    """The values and optimizer state of these parameters, in whichever slices `shard` has them."""
    wanted = {*map(slices.whole, names)}
    return {
        key: value if isinstance(value, int | float | Tensor) else value.read()
        for key, value in shard.items()
        if merge.is_wanted(key, wanted, merge.KEPT)
    }


def _packed(shard: Shard, names: Collection[str]) -> Payload:
    return transfer.pack(_selected(shard, names))


def _install(
    parts: Parts, block: Block | None, names: Sequence[str], here: Iterable[Shard], came: Iterable[transfer.State]
) -> None:
    """Without a `block`, `names` are buffers and frozen parameters; those that no shard has stay as they are."""
    assert parts.loaded is not None
    pieces = [*(_selected(shard, names) for shard in here), *came]
    if block is None:
        there = {slices.whole(name) for piece in pieces for name in contents(piece)}
        values = merge.combined(pieces, [name for name in names if slices.whole(name) in there])
        transfer.take_buffers(parts.loaded.model, values)
        return
    fields: dict[str, dict[str, transfer.Value]] = {name: {} for name in names}
    for key, value in merge.combined(pieces, names).items():
        field, _, name = key.partition("/")
        fields[name][field] = value
    block.load(fields)
