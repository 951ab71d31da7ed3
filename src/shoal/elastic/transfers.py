"""Transfers of immutable content, which outlive membership epochs and failed attempts.

Each holder lists the items of its `Content` by their digests. The receiver asks all holders at once for the parts that
its `Download` lacks, and each gets as many requests as its link carries. `shoal.runtime.step.state_transfer` carries
the parts. The tasks of both ends belong to one epoch, but the download keeps its parts, so the next epoch goes on
where this one has stopped, with whichever members hold the same items.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache, partial

import torch
from pydantic import NonNegativeInt
from torch import Tensor

from shoal.core.decisions import LONG_WAIT_S, as_object, pack_object, unpack_object, validated
from shoal.core.state.packing import Packed, pack
from shoal.core.state.transfer import State
from shoal.core.world import Peer, Tag, Work, World
from shoal.elastic.contents import Content, ContentPart, Download, Item
from shoal.elastic.deflation import deflated, inflated
from shoal.elastic.reports import UNMEASURED_LINK, MemberLinks
from shoal.errors import BadMessage
from shoal.models.weight_files import Stored
from shoal.runtime.step.state_transfer import Move, TransferProgress, no_install, no_source, receipts_of, transfer

REQUEST_S = 2.0
"""With several holders, a request should take this long: it costs a round trip, and no other holder can take it on."""
SLOWEST_SHARE = 1 / 8
"""A holder is not asked if its link has less than this share of the best one's bandwidth."""
BACKGROUND = -1
"""The priority of parts, below that of training."""
DISK = Work("download", lane="to_host", slow=True)
RAW = "raw"
DEFLATED = "deflated"


@dataclass(frozen=True, slots=True)
class _Offer:
    items: tuple[Item, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class _Request:
    """Asks for `parts`; without any, it releases the holder. Its sender has `done` of `total` bytes."""

    parts: tuple[tuple[int, int, int], ...] = ()
    done: NonNegativeInt = 0
    total: NonNegativeInt = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class _PartMove(Move):
    part: ContentPart


def kinds_of(kind: str) -> tuple[str, ...]:
    """The kinds of all messages of a transfer whose tag has this `kind`."""
    tag = Tag(kind)
    return kind, *(each(tag).kind for each in (_offer_tag, _request_tag, receipts_of))


def _offer_tag(tag: Tag) -> Tag:
    return replace(tag, kind=f"{tag.kind}-offer")


def _request_tag(tag: Tag) -> Tag:
    return replace(tag, kind=f"{tag.kind}-request")


def quickest(holders: Sequence[Peer], receiver: Peer, links: Mapping[Peer, MemberLinks]) -> list[Peer]:
    """The `holders` from which `receiver` should fetch, the fastest first."""
    trusted = [peer for peer in holders if peer not in links[receiver].distrusted] or holders
    bandwidths = {peer: links[peer].near.get(receiver, UNMEASURED_LINK)[1] for peer in trusted}
    least = SLOWEST_SHARE * max(bandwidths.values())
    return sorted((peer for peer in trusted if bandwidths[peer] >= least), key=lambda peer: -bandwidths[peer])


async def serve(
    world: World,
    content: Content,
    receiver: Peer,
    *,
    tag: Tag,
    compress: bool = False,
    rate: Callable[[], float] = lambda: math.inf,
    on_progress: Callable[[TransferProgress], None] = lambda progress: None,
) -> None:
    """Answer the `fetch` of `receiver`, until it needs nothing more from this member.

    Args:
        compress: without loss, for bytes that are mostly float32 values.
        rate: as for `transfer`.

    Raises:
        PeerError: as `transfer`.
    """
    _discard_earlier(world, tag)
    read = lru_cache(maxsize=1)(content.read)

    def source(move: _PartMove) -> Packed:
        index, start, stop = move.part
        item = read(index)
        raw = item.elements(start, stop) if isinstance(item, Stored) else item[start:stop]
        return pack({DEFLATED: deflated(raw)} if compress else {RAW: raw})

    def follow(request: _Request, progress: TransferProgress) -> None:
        done = request.done + sum(stop - start for _, start, stop in request.parts[: progress.done])
        on_progress(replace(progress, nbytes=min(done, request.total), total=request.total))

    await world.send(receiver, _offer_tag(tag), pack_object(world, as_object(_Offer(content.items))))
    while (request := await _receive(world, receiver, _request_tag(tag), _Request)).parts:
        parts = [ContentPart(*part) for part in request.parts]
        if not all(_is_within(part, content.items) for part in parts):
            raise BadMessage(receiver, tag.step, f"{_request_tag(tag).kind}: not a part of the content")
        moves = _moves(parts, world.me, receiver)
        on_receipt = partial(follow, request)
        await transfer(
            world, moves, source, no_install, tag=tag, priority=BACKGROUND, rate=rate, on_progress=on_receipt
        )


async def fetch(
    world: World,
    download: Download,
    holders: Sequence[Peer],
    *,
    tag: Tag,
    on_progress: Callable[[TransferProgress], None] = lambda progress: None,
) -> None:
    """Complete `download` from `holders`, each of which calls `serve`.

    If their contents differ, it is the one of which most has arrived, or else the first holder's, but never one in
    which most holders have another item. The others then send only the items that they have in common with it.

    Raises:
        PeerError: as `transfer`.
    """
    _discard_earlier(world, tag)
    offers = {peer: (await _receive(world, peer, _offer_tag(tag), _Offer)).items for peer in holders}
    chosen = max(offers, key=lambda peer: (not _is_outvoted(offers[peer], offers), download.bytes_of(offers[peer])))
    try:
        download.begin(offers[chosen])
    except ValueError as error:
        raise BadMessage(chosen, tag.step, f"{_offer_tag(tag).kind}: {error}") from error
    fetching = _Fetch(world, download, tag, on_progress, is_shared=len(holders) > 1)
    tasks = [world.spawn(fetching.run(peer, items), tag.kind) for peer, items in offers.items()]
    try:
        for task in tasks:
            await task
    finally:  # one that outlived its epoch would blame its holder after ``run.wait_deadline``
        for task in tasks:
            task.cancel()
    if (sender := await world.run(download.damaged_by, DISK)) is not None:
        download.clear()
        raise BadMessage(sender, tag.step, f"{tag.kind}: the content has another digest")


def _is_outvoted(items: Sequence[Item], offers: Mapping[Peer, Sequence[Item]]) -> bool:
    """Whether most of the `offers` agree on another item in the place of one of these."""
    votes = Counter(placed for offer in offers.values() for placed in enumerate(offer))
    return any(2 * count > len(offers) and item not in items[k : k + 1] for (k, item), count in votes.items())


class _Fetch:
    """Divides the missing parts of a download among its holders as they become free."""

    def __init__(
        self,
        world: World,
        download: Download,
        tag: Tag,
        on_progress: Callable[[TransferProgress], None],
        *,
        is_shared: bool,
    ) -> None:
        self._world = world
        self._download = download
        self._tag = tag
        self._on_progress = on_progress
        self._is_shared = is_shared
        self._unclaimed = deque(download.missing())
        self._total = download.total

    async def run(self, holder: Peer, offered: Sequence[Item]) -> None:
        world = self._world
        count = 1 if self._is_shared else len(self._unclaimed)
        while parts := self._claim(count, offered):
            began = world.now()
            await self._request(holder, parts)
            await transfer(
                world,
                _moves(parts, holder, world.me),
                no_source,
                self._install,
                tag=self._tag,
                lane=DISK.lane,
                on_progress=self._show,
                on_installed=lambda move: self._download.record(move.part, holder),
            )
            self._show(TransferProgress(receiver=world.me, done=0, moves=0, nbytes=0))
            fitting = len(parts) * REQUEST_S / max(world.now() - began, REQUEST_S / 4)
            count = max(1, min(int(fitting), len(self._unclaimed) // 2))
        await self._request(holder, ())

    def _claim(self, count: int, offered: Sequence[Item]) -> list[ContentPart]:
        """Up to `count` parts of the `offered` items, which no other holder is then asked for."""
        items = self._download.items
        claimed: list[ContentPart] = []
        passed: list[ContentPart] = []
        while self._unclaimed and len(claimed) < count:
            part = self._unclaimed.popleft()
            is_offered = part.item < len(offered) and offered[part.item] == items[part.item]
            (claimed if is_offered else passed).append(part)
        self._unclaimed.extendleft(reversed(passed))
        return claimed

    async def _request(self, holder: Peer, parts: Sequence[ContentPart]) -> None:
        request = _Request(parts=tuple(parts), done=self._download.done, total=self._total)
        await self._world.send(holder, _request_tag(self._tag), pack_object(self._world, as_object(request)))

    def _install(self, move: _PartMove, states: Mapping[Peer, State]) -> None:
        ((sender, state),) = states.items()
        raw = state.get(RAW)
        if isinstance(compressed := state.get(DEFLATED), Tensor):
            raw = inflated(compressed, move.nbytes)
        if not isinstance(raw, Tensor) or raw.dtype != torch.uint8 or raw.shape != (move.nbytes,):
            raise ValueError("not the requested part")
        if not self._download.has(move.part):
            self._download.keep(move.part, raw)
            self._download.record(move.part, sender)  # at once, since the epoch may end before `on_installed`

    def _show(self, progress: TransferProgress) -> None:
        self._on_progress(replace(progress, nbytes=min(self._download.done, self._total), total=self._total))


def _moves(parts: Sequence[ContentPart], sender: Peer, receiver: Peer) -> list[_PartMove]:
    return [_PartMove(to=receiver, senders={sender: 1.0}, nbytes=part.stop - part.start, part=part) for part in parts]


def _is_within(part: ContentPart, items: Sequence[Item]) -> bool:
    return 0 <= part.item < len(items) and 0 <= part.start < part.stop <= items[part.item].nbytes


async def _receive[T](world: World, source: Peer, tag: Tag, kind: type[T]) -> T:
    """Receive a control message. The deadline is long, because its sender may first read or write the whole content."""
    message = await world.recv(tag, source=source, within=LONG_WAIT_S)
    return validated(source, tag, kind, unpack_object(world, message))


def _discard_earlier(world: World, tag: Tag) -> None:
    """Drop what was still under way when an earlier epoch ended."""
    for kind in kinds_of(tag.kind):
        world.discard(kind, before_step=tag.step)
