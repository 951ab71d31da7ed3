"""Moves training state, keyed by parameter name, to the members that need it under a new plan.

The state after a step exists in *shards*, one for each worker that trained then: live in its memory, or in checkpoints
on several disks. `newest` finds the latest state whose shards the members still have, `sources` picks a provider for
each shard, and `take` requests this worker's buckets from them, all in one message.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import reduce
from operator import or_

from torch import Tensor

from shoal.core.decisions import LONG_WAIT_S, checked, read, to_payload, validated
from shoal.core.state import Block, merge, snapshot
from shoal.core.state import transfer as bucket_state
from shoal.core.state.layout import slice_key
from shoal.core.state.packing import Packed, pack, unpack
from shoal.core.world import Peer, Tag, World
from shoal.elastic.deflation import deflated, inflated
from shoal.elastic.stages.pool_compaction import rounded
from shoal.models import weight_files
from shoal.runtime.step.setup import Parts
from shoal.runtime.step.state_transfer import Move, TransferProgress, no_install, no_source, transfer
from shoal.tensors import slices

WANT = "state-want"
GIVE = "state-give"
DEFLATED = "deflated"
INFLATED_BYTES = "inflated-bytes"
Shard = Mapping[str, weight_files.Stored | Tensor | int | float]
"""``"FIELD/NAME"`` → value, as in a checkpoint; tensors may still be in a file."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Version:
    """The states that one epoch computes. Shards of different versions are never combined.

    Args:
        covers: shard → a hexadecimal bit mask of what it contains. Shards whose masks cover all bits are a whole state.
        equal: a parameter has the same state in every shard that has it, so one of them is enough.
        rounded_from: the first step whose checkpoints are rounded; None: none are. Later versions inherit it, so that
            a step has the same weights in whichever epoch it is saved.
    """

    name: str
    covers: Mapping[Peer, str]
    equal: bool
    rounded_from: int | None = None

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

    def rounds(self, step: int) -> bool:
        return self.rounded_from is not None and step >= self.rounded_from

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
class ShardedState:
    """The training state after `step` steps. `holders` maps each member to the shards of it that the member has."""

    version: Version
    step: int
    saved: bool
    holders: Mapping[Peer, tuple[Peer, ...]]

    @property
    def shards(self) -> set[Peer]:
        return {shard for shards in self.holders.values() for shard in shards}


def states(holdings: Mapping[Peer, Iterable[Held]]) -> list[ShardedState]:
    """All states of which members have shards, the latest first; at one step, checkpoints before live states."""
    by_key: dict[tuple[int, bool, str], tuple[Version, dict[Peer, tuple[Peer, ...]]]] = {}
    for peer in sorted(holdings):
        for held in holdings[peer]:
            _, holders = by_key.setdefault((held.step, held.saved, held.version.name), (held.version, {}))
            holders[peer] = held.shards
    ordered = sorted(by_key.items(), key=lambda item: item[0], reverse=True)
    return [
        ShardedState(version=v, step=step, saved=saved, holders=holders) for (step, saved, _), (v, holders) in ordered
    ]


def newest(holdings: Mapping[Peer, Iterable[Held]]) -> ShardedState | None:
    """The latest whole state; None if there is none."""
    return next((state for state in states(holdings) if state.version.is_whole(state.shards)), None)


def sources(state: ShardedState, nearest_first: Sequence[Peer]) -> dict[Peer, Peer]:
    """Shard → the member to ask for it, for just enough shards to make a complete state."""
    providers: dict[Peer, Peer] = {}
    for peer in nearest_first:
        for shard in state.holders.get(peer, ()):
            if state.version.mask([shard]) & ~state.version.mask(providers):
                providers[shard] = peer
    return providers


def live(parts: Parts) -> Shard:
    """This worker's shard, as views of the trained tensors."""
    assert parts.loaded is not None
    tensors, scalars = snapshot.capture(parts.loaded.model, parts.trainer.blocks)
    return {**tensors, **scalars}


def contents(shard: Shard) -> list[str]:
    """The parameters and buffers in `shard`."""
    return sorted(name for kind, _, name in (key.partition("/") for key in shard) if kind == snapshot.MODEL)


@dataclass(frozen=True, slots=True, kw_only=True)
class _StateRequest:
    """A member's request for state: the names in each of its `buckets`, from the shards in `sources`."""

    sources: Mapping[Peer, Peer] = field(default_factory=dict[Peer, Peer])
    buckets: tuple[tuple[str, ...], ...] = ()

    def moves(self, to: Peer) -> list[Move]:
        senders = dict.fromkeys(self.sources.values(), 1.0)
        return [Move(to=to, senders=senders, names=names) for names in self.buckets]

    def shards_of(self, holder: Peer) -> list[Peer]:
        return [shard for shard, peer in self.sources.items() if peer == holder]


async def serve(
    world: World,
    to: Peer,
    shards: Mapping[Peer, Shard],
    on_progress: Callable[[TransferProgress], None],
    *,
    compact: bool = False,
) -> None:
    """Send `to` what it requests of `shards`, and wait until it has all its state. Every other member calls this.

    Args:
        compact: round the optimizer's moments, and compress the state. No replica may keep the exact ones.
    """
    tag = _tag(world, WANT)
    request = validated(to, tag, _StateRequest, read(await world.recv(tag, source=to, within=LONG_WAIT_S), {}))
    wanted = checked(to, tag, lambda: [shards[shard] for shard in request.shards_of(world.me)])

    def source(move: Move) -> Packed:
        pieces = [_selected(shard, move.names) for shard in wanted]
        if compact:
            pieces = [rounded(piece, weights=False) for piece in pieces]
        packed = pack({f"{n}/{key}": value for n, piece in enumerate(pieces) for key, value in piece.items()})
        return pack({DEFLATED: deflated(packed.read()), INFLATED_BYTES: packed.nbytes}) if compact else packed

    moves = request.moves(to)
    await transfer(
        world, moves, source, no_install, tag=_tag(world, GIVE), watchers=world.peers, on_progress=on_progress
    )


async def take(
    world: World,
    parts: Parts,
    state: ShardedState,
    source: Mapping[Peer, Peer],
    own_shards: Mapping[Peer, Shard],
    on_progress: Callable[[TransferProgress], None],
) -> None:
    """Load the local buckets and buffers from `state`.

    Args:
        source: see `sources`.
        own_shards: the shards of `state` that this worker has.
    """
    assert parts.loaded is not None
    local_shards = [own_shards[shard] for shard, peer in source.items() if peer == world.me]
    local = {name for shard in local_shards for name in contents(shard)}
    remote = {shard: peer for shard, peer in source.items() if peer != world.me}
    buckets: dict[tuple[str, ...], Block | None] = {
        tuple(map(slice_key, block.spec.slices)): block for block in parts.trainer.blocks
    }
    if outside := tuple(snapshot.outside(parts.loaded.model, parts.trainer.blocks)):
        buckets[outside] = None
    incomplete = [names for names in buckets if remote and not (state.version.equal and local.issuperset(names))]
    request = _StateRequest(sources=remote, buckets=tuple(incomplete))
    await _send_request(world, request)

    def install(move: Move, states: Mapping[Peer, bucket_state.State]) -> None:
        pieces = [_read(_selected(shard, move.names)) for shard in local_shards]
        for sender, sent in states.items():
            received = _inflated_state(sent)
            pieces += [_piece(received, n) for n in range(len(request.shards_of(sender)))]
        _install(parts, buckets[move.names], move.names, pieces)

    moves = [Move(to=world.me, senders={}, names=names) for names in buckets if names not in incomplete]
    moves += request.moves(world.me)
    watchers = world.peers if incomplete else ()
    await transfer(world, moves, no_source, install, tag=_tag(world, GIVE), watchers=watchers, on_progress=on_progress)


async def decline(world: World) -> None:
    """Instead of `take`: tell the other members that this worker needs no state."""
    await _send_request(world, _StateRequest())


async def _send_request(world: World, request: _StateRequest) -> None:
    body = to_payload(asdict(request))
    for peer in world.peers:
        if peer != world.me:
            await world.send(peer, _tag(world, WANT), body)


def _tag(world: World, kind: str) -> Tag:
    return Tag(kind, part=(world.members.epoch,))


def _selected(shard: Shard, names: Collection[str]) -> Shard:
    """The values and optimizer state of these parameters, in whichever slices `shard` has them."""
    wanted = {*map(slices.whole, names)}
    return {key: value for key, value in shard.items() if merge.is_wanted(key, wanted, merge.KEPT)}


def _read(shard: Shard) -> bucket_state.State:
    return {key: value.read() if isinstance(value, weight_files.Stored) else value for key, value in shard.items()}


def _inflated_state(sent: bucket_state.State) -> bucket_state.State:
    """`sent`, or the state that it holds in compressed form."""
    content = sent.get(DEFLATED)
    nbytes = sent.get(INFLATED_BYTES)
    return unpack(inflated(content, nbytes)) if isinstance(content, Tensor) and isinstance(nbytes, int) else sent


def _piece(received: bucket_state.State, n: int) -> bucket_state.State:
    """The part of a holder's state that is from the `n`-th of its shards."""
    prefix = f"{n}/"
    return {key.removeprefix(prefix): value for key, value in received.items() if key.startswith(prefix)}


def _install(parts: Parts, block: Block | None, names: Sequence[str], pieces: Sequence[bucket_state.State]) -> None:
    """Load the parameters `names` from `pieces` into `block`. Without a `block` they are buffers and frozen parameters,
    and those that no shard has stay as they are."""
    assert parts.loaded is not None
    if block is None:
        available = {slices.whole(name) for piece in pieces for name in contents(piece)}
        values = merge.combined(pieces, [name for name in names if slices.whole(name) in available])
        bucket_state.take_buffers(parts.loaded.model, values)
        return
    fields: dict[str, dict[str, bucket_state.Value]] = {name: {} for name in names}
    for key, value in merge.combined(pieces, names).items():
        kind, _, name = key.partition("/")
        fields[name][kind] = value
    block.load(fields)
