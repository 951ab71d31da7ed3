"""The messages with which the members of an elastic run ask each other for shards, and announce those that they have.

A holder answers a request with the shards that it will send, and `shoal.elastic.transfers` carries them. A
transfer that fails or stalls is given up without ending the membership epoch, since another member may have the shards.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from pydantic import NonNegativeInt

from shoal.core.decisions import LONG_WAIT_S, as_object, pack_object, unpack_object, validated
from shoal.core.state.packing import Packed
from shoal.core.world import Message, Peer, Tag, Task, World, patiently
from shoal.core.world_view import WorldView
from shoal.elastic import transfers
from shoal.elastic.contents import MAX_PART_BYTES, Content, Download, Item
from shoal.elastic.reports import Stock
from shoal.elastic.shards.holdings import Holdings
from shoal.errors import BadMessage, PeerError
from shoal.runtime.loop.shard_cache import ShardCache

SHARDS = "shards"
WANT = "shards-want"
GRANT = "shards-grant"
STOCK = "shards-stock"
SILENCE_S = 30.0
"""A transfer is given up if the other end sends nothing for this long."""
MAKING_S = 10.0
"""The longest time for which an origin holds a request back while it makes the shards."""
POLL_S = 0.1
MOST_SHARDS = 256
"""The most shards in one request."""
SIZE_MARGIN = 16
"""A shard may be this many times as large as its estimate, plus `MAX_PART_BYTES`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _ShardList:
    """The shards that a member requests, or that a holder grants. With `is_urgent`, the member will train on them
    next."""

    numbers: tuple[NonNegativeInt, ...] = ()
    is_urgent: bool = False


class _Isolated(WorldView):
    """A world for one transfer. A `PeerError` in any of its tasks ends only these."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._tasks: list[tuple[Task[Any], Coroutine[Any, Any, Any]]] = []
        self._error: PeerError | None = None

    async def complete(self, work: Coroutine[Any, Any, None]) -> PeerError | None:
        """Run `work` and the tasks that it spawns. Returns what has ended them early, if anything."""
        self.spawn(work, SHARDS)
        try:
            for task, _ in self._tasks:  # which grows meanwhile
                while not task.done():
                    await self._world.wait(task, within=LONG_WAIT_S)
        finally:
            self._cancel()
        return self._error

    def spawn[T](self, coro: Coroutine[Any, Any, T], name: str) -> Task[Any]:
        task = self._world.spawn(self._guarded(coro), name)
        self._tasks.append((task, coro))
        return task

    async def _guarded[T](self, coro: Coroutine[Any, Any, T]) -> T | None:
        try:
            return await coro
        except PeerError as error:
            self._error = self._error or error
            self._cancel()
            return None

    def _cancel(self) -> None:
        for task, coro in self._tasks:
            task.cancel()
            if inspect.getcoroutinestate(coro) == inspect.CORO_CREATED:
                coro.close()

    async def recv(self, tag: Tag, *, source: Peer, within: float | None = None) -> Message:
        return await self._world.recv(tag, source=source, within=SILENCE_S)


class _ShardDownload(Download):
    """Refuses an offer that does not fit the `limits` on the shards' sizes."""

    limits: Sequence[float] = ()

    def begin(self, items: Sequence[Item]) -> None:
        fits = len(items) == len(self.limits) and all(
            0 < item.nbytes <= limit for item, limit in zip(items, self.limits, strict=True)
        )
        if not fits:
            raise ValueError("not the requested shards")
        super().begin(items)


class ShardExchange:
    """Requests, serves and announces one member's shards. Its tasks belong to one membership epoch, but a download
    keeps its parts."""

    def __init__(self, world: World, cache: ShardCache, holdings: Holdings) -> None:
        self._holdings = holdings
        self._world = world
        self._cache = cache
        self._download = _ShardDownload(None, least_part_bytes=MAX_PART_BYTES)
        self._tasks: list[Task[Any]] = []
        self._requests = 0
        self._serving: dict[Peer, Task[Any]] = {}
        self._epoch = self._since = 0
        self._background_rate = math.inf

    def begin(self, on_stock: Callable[[Peer, Stock], None], background_rate: float) -> None:
        """Answer the other members until `stop`, with at most `background_rate` bytes per second unless urgent."""
        world = self._world
        self._epoch = world.members.epoch
        self._since = world.members.since
        self._background_rate = background_rate
        for kind in (WANT, GRANT, STOCK):
            world.discard(kind, before_step=self._since)
        self._listen(WANT, _ShardList, self._on_request)
        self._listen(STOCK, Stock, lambda message, stock: on_stock(message.source, stock))

    def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        self._tasks.clear()
        self._serving.clear()

    def announce(self, stock: Stock, peers: Sequence[Peer]) -> None:
        body = pack_object(self._world, as_object(stock))
        tag = Tag(STOCK, self._since, (self._epoch,))

        async def send(peer: Peer) -> None:
            with suppress(PeerError):  # the roster deals with it
                await self._world.send(peer, tag, body, priority=transfers.BACKGROUND)

        for peer in peers:
            self._spawn(partial(send, peer))

    def _spawn(self, work: Callable[[], Coroutine[Any, Any, Any]]) -> Task[Any]:
        self._tasks = [task for task in self._tasks if not task.done()]
        self._tasks.append(self._world.spawn(work(), SHARDS))
        return self._tasks[-1]

    def _listen[T](self, kind: str, content: type[T], handle: Callable[[Message, T], None]) -> None:
        world = self._world

        def is_current(message: Message) -> bool:
            return message.tag.part[:1] == (self._epoch,) and message.source in world.peers

        async def listen() -> None:
            while True:
                message = await patiently(lambda: world.recv_any(kind, match=is_current))
                try:
                    handle(message, validated(message.source, message.tag, content, unpack_object(world, message)))
                except BadMessage as error:
                    world.event("refused", source=error.peer, why=error.why)

        self._spawn(listen)

    # --------------------------------------------------------------------------------------------------------- asking

    async def fetch(self, holder: Peer, shards: Sequence[int], *, is_urgent: bool) -> int:
        """Ask `holder` for `shards`, and store those that it sends. Returns their number.

        Raises:
            BadMessage: it has sent something else.
            OSError: they cannot be stored.
        """
        world = self._world
        download = self._download
        isolated = _Isolated(world)
        self._requests += 1
        part = (self._epoch, self._requests)
        granted: list[int] = []

        async def receive() -> None:
            request = _ShardList(numbers=tuple(shards[:MOST_SHARDS]), is_urgent=is_urgent)
            await world.send(holder, Tag(WANT, self._since, part), pack_object(world, as_object(request)))
            answer = await isolated.recv(Tag(GRANT, self._since, part), source=holder)
            granted.extend(validated(holder, answer.tag, _ShardList, unpack_object(world, answer)).numbers)
            if not {*granted} <= {*request.numbers}:
                raise BadMessage(holder, self._since, f"{GRANT}: not the requested shards")
            if granted:
                index = self._cache.index
                download.limits = [SIZE_MARGIN * index.shard_bytes(shard) + MAX_PART_BYTES for shard in granted]
                await transfers.fetch(isolated, download, [holder], tag=Tag(SHARDS, self._since, part))

        error = await isolated.complete(receive())
        if isinstance(error, BadMessage):
            raise error
        if error is not None or not granted:
            return 0
        try:
            await self._store(granted)
        except ValueError as problem:
            raise BadMessage(holder, self._since, f"{SHARDS}: {problem}") from problem
        finally:
            nbytes = download.total
            download.clear()
        world.event("shards", source=holder, count=len(granted), bytes=nbytes, background=not is_urgent)
        return len(granted)

    async def _store(self, shards: Sequence[int]) -> None:
        content = self._download.content()

        def store() -> None:
            for item, shard in enumerate(shards):
                raw = content.read(item) if self._world.numeric else None
                self._cache.put(shard, raw.numpy().tobytes() if isinstance(raw, torch.Tensor) else b"")

        if self._world.numeric:
            await self._world.run(store, transfers.DISK)
        else:
            store()

    # -------------------------------------------------------------------------------------------------------- serving

    def _on_request(self, message: Message, request: _ShardList) -> None:
        peer = message.source
        if len(request.numbers) > MOST_SHARDS or max(request.numbers, default=0) >= len(self._cache.index.shards):
            raise BadMessage(peer, self._since, f"{WANT}: no such shards")
        if (earlier := self._serving.pop(peer, None)) is not None:  # a member asks for one thing at a time
            earlier.cancel()
        is_busy = any(not task.done() for task in self._serving.values())
        isolated = _Isolated(self._world)

        async def answer(request: _ShardList) -> None:
            await isolated.complete(self._serve(isolated, message, request))

        if is_busy and not request.is_urgent:
            self._spawn(partial(answer, _ShardList()))
        else:
            self._serving[peer] = self._spawn(partial(answer, request))

    async def _serve(self, world: World, message: Message, request: _ShardList) -> None:
        part = message.tag.part
        self._holdings.hold(message.source, request.numbers)
        shards = await self._ready(request.numbers)
        try:
            content = await self._content(shards)
        except OSError:  # the cache has been cleared
            shards = []
            content = Content.sized(SHARDS, [])
        self._holdings.hold(message.source, [shard for shard in request.numbers if shard not in shards])
        answer = pack_object(world, as_object(_ShardList(numbers=tuple(shards))))
        await world.send(message.source, Tag(GRANT, self._since, part), answer)
        if shards:
            rate = math.inf if request.is_urgent else self._background_rate
            await transfers.serve(world, content, message.source, tag=Tag(SHARDS, self._since, part), rate=lambda: rate)

    async def _ready(self, shards: Sequence[int]) -> list[int]:
        """The `shards` that are in the cache, once an origin has had some time to make them."""
        cache = self._cache
        deadline = self._world.now() + MAKING_S
        if cache.is_origin and (missing := [shard for shard in shards if not cache.has(shard)]):
            cache.prepare(missing)
            while self._world.now() < deadline and not all(
                cache.has(each) or self._holdings.has_failed(each) for each in missing
            ):
                await self._world.sleep(POLL_S)
        return [shard for shard in shards if cache.has(shard)]

    async def _content(self, shards: Sequence[int]) -> Content:
        cache = self._cache
        if not (self._world.numeric and shards):
            items = tuple(Item(f"shard {shard}", cache.index.shard_bytes(shard)) for shard in shards)
            return Content(items, Content.sized(SHARDS, [item.nbytes for item in items]).read)

        def read() -> Content:
            vectors = [torch.frombuffer(bytearray(cache.read(shard)), dtype=torch.uint8) for shard in shards]
            return Content.of(len(vectors), lambda item: Packed(len(vectors[item]), partial(iter, (vectors[item],))))

        return await self._world.run(read, transfers.DISK)
