"""A `World` that delegates to another, as the base of the views that change a few of its members."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine, Hashable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, Literal

from torch import Generator, Tensor, device

from shoal.core.world import Key, Link, Members, Message, Payload, Peer, Tag, Task, Work, World


class WorldView:
    """Passes every call on to `world`. A subclass overrides what it changes.

    The underlying world never calls the view: its `collective`, for example, does not use an overridden `send`.
    """

    def __init__(self, world: World) -> None:
        self._world = world

    @property
    def me(self) -> Peer:
        return self._world.me

    @property
    def members(self) -> Members:
        return self._world.members

    @property
    def peers(self) -> tuple[Peer, ...]:
        return self._world.peers

    @property
    def open(self) -> bool:
        return self._world.open

    @property
    def present(self) -> tuple[Peer, ...]:
        return self._world.present

    @property
    def device(self) -> device:
        return self._world.device

    @property
    def numeric(self) -> bool:
        return self._world.numeric

    @property
    def sent_bytes(self) -> int:
        return self._world.sent_bytes

    @property
    def received_bytes(self) -> int:
        return self._world.received_bytes

    async def regroup(self, t: int) -> Members:
        return await self._world.regroup(t)

    def depart(self) -> None:
        self._world.depart()

    @property
    def departed(self) -> tuple[Peer, ...]:
        return self._world.departed

    @property
    def shut_out(self) -> Mapping[Peer, tuple[Peer, ...]]:
        return self._world.shut_out

    @property
    def founder(self) -> bool:
        return self._world.founder

    def rejoin(self) -> None:
        self._world.rejoin()

    def is_interrupted(self) -> bool:
        return self._world.is_interrupted()

    def change_agreed(self) -> bool:
        return self._world.change_agreed()

    def renew(self) -> int | None:
        return self._world.renew()

    def bypass(self, peers: Sequence[Peer], voters: Sequence[Peer]) -> bool:
        return self._world.bypass(peers, voters)

    def tolerate(self, silence_s: float) -> None:
        self._world.tolerate(silence_s)

    async def attempt[T](self, coro: Coroutine[Any, Any, T], *, lasting: bool = False) -> T:
        return await self._world.attempt(coro, lasting=lasting)

    def undisturbed(self) -> AbstractContextManager[None]:
        return self._world.undisturbed()

    def now(self) -> float:
        return self._world.now()

    async def wait(self, task: Task[Any], *, within: float) -> bool:
        return await self._world.wait(task, within=within)

    async def sleep(self, seconds: float) -> None:
        await self._world.sleep(seconds)

    async def send(self, to: Peer, tag: Tag, body: Payload, *, priority: int = 0) -> None:
        await self._world.send(to, tag, body, priority=priority)

    async def recv(self, tag: Tag, *, source: Peer, within: float | None = None) -> Message:
        return await self._world.recv(tag, source=source, within=within)

    async def recv_any(
        self, kind: str, *, match: Callable[[Message], bool] | None = None, within: float | None = None
    ) -> Message:
        return await self._world.recv_any(kind, match=match, within=within)

    def inbox(self, kind: str) -> Sequence[Message]:
        return self._world.inbox(kind)

    def decide(self, what: str, choice: int) -> int:
        return self._world.decide(what, choice)

    def discard(self, kind: str, *, before_step: int) -> int:
        return self._world.discard(kind, before_step=before_step)

    async def run[T](self, fn: Callable[[], T], work: Work, *, timing: T | None = None) -> T:
        return await self._world.run(fn, work, timing=timing)

    def reach(self, fn: Callable[[Callable[[Hashable], None]], Any], work: Work) -> AsyncIterator[Hashable]:
        return self._world.reach(fn, work)

    def beside[T](self, fn: Callable[[], T], work: Work) -> Callable[[], T]:
        return self._world.beside(fn, work)

    def waiter(self, task: Task[Any]) -> Callable[[], None] | None:
        return self._world.waiter(task)

    async def collective(
        self,
        op: Literal["sum"],
        x: Tensor,
        peers: Sequence[Peer],
        tag: Tag,
        *,
        nbytes: int | None = None,
        order: Sequence[Key] = (),
    ) -> None:
        await self._world.collective(op, x, peers, tag, nbytes=nbytes, order=order)

    def spawn[T](self, coro: Coroutine[Any, Any, T], name: str) -> Task[T]:
        return self._world.spawn(coro, name)

    def rng(self, *key: Hashable) -> Generator:
        return self._world.rng(*key)

    def link(self, to: Peer) -> Link:
        return self._world.link(to)

    def event(self, kind: str, **fields: Any) -> None:
        self._world.event(kind, **fields)
