"""What all mixings share: where they keep their context, defaults that do nothing, and the update as a computation."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, TypeVar, cast

import torch
from pydantic import BaseModel
from torch import Tensor

from shoal.core.state import Block
from shoal.core.world import Key, Message, Payload, Peer, Tag, Task, Work
from shoal.errors import UserError
from shoal.mixing._guard import Guard
from shoal.mixing._protocol import Context, Traits
from shoal.topology import Topology

OptionsT = TypeVar("OptionsT", bound=BaseModel)
T = TypeVar("T")


def _nothing() -> Any:
    """There is nothing to compute after a step."""


class Base:
    """A mixing in which nothing happens before or after the updates."""

    traits = Traits()

    def __init__(self, context: Context) -> None:
        self.context = context
        self.world, self.blocks, self.gate = context.world, context.blocks, context.gate
        self._flight: dict[Key, Task[Any]] = {}
        """Block → what of it travels from one step to the next, and what that comes to."""
        self.guard = Guard(self.world, getattr(context.options, "mean", "plain"), self._refuse)
        """For mixings that read what each worker sends."""

    def _refuse(self, peer: Peer, t: int, why: str) -> None:
        self.gate.refuse(peer, t, why)

    async def begin(self, t: int) -> int | None:
        return t

    async def end(self, t: int) -> None:
        pass

    async def settle(self) -> None:
        """All that travels has arrived. What it came to is kept for the step that waits for it."""
        for flight in self._flight.values():
            await flight

    async def leave(self) -> None:
        await self.settle()

    def merged(self, done: int, peer: Peer) -> int:
        return done

    def awaited(self, t: int) -> int:
        return t

    async def compute(self, label: str, fn: Callable[[], T], nbytes: float, *, timing: T | None = None) -> T:
        """What `fn` returns, computed on the lane ``"update"``; it reads and writes `nbytes`."""
        found = await self.world.run(fn, Work(label, touched_bytes=float(nbytes), lane="update"), timing=timing)
        self.guard.flush()
        return found

    async def swap_straight(
        self, tag: Tag, to: Sequence[Peer], sources: Iterable[Peer], body: Payload
    ) -> tuple[dict[Peer, Message], Sequence[Task[None]]]:
        """Send `body` to all of `to`; what came from `sources`, in the order of peers, and what is still being sent."""
        sends = [self.world.spawn(self.world.send(peer, tag, body), tag.kind) for peer in to[:-1]]
        for peer in to[-1:]:  # the last, often the only one, needs no task of its own
            await self.world.send(peer, tag, body)
        others = [peer for peer in sorted(sources) if peer != self.world.me]
        return {peer: await self.world.recv(tag, source=peer) for peer in others}, sends

    async def step(
        self,
        block: Block,
        *,
        scale: float,
        base: Tensor | Callable[[], Tensor] | None = None,
        then: Callable[[], T] = _nothing,
        vectors: float = 0.0,
        timing: T | None = None,
    ) -> T:
        """The local step of `block`, as one computation on the lane ``"update"``; or around the step of somebody else.

        Args:
            base: what the parameters are before the step (None: what they are now), or what computes it.
            then: computed after the step; what it returns is returned.
            vectors: how many vectors like the block's `base` and `then` read or write, beside an update's own.
            timing: returned instead where there are no values.
        """
        lent = self.context.local_step
        work = Work("update", touched_bytes=block.update_bytes + vectors * block.nbytes, lane="update")
        if lent is None:
            return await self.world.run(partial(_step, block, base, scale, then), work, timing=cast(T, timing))
        if callable(base):
            base = await self.world.run(base, work)
        await lent(block, base, scale)
        return cast(T, None) if then is _nothing else await self.world.run(then, work)


def _step(block: Block, base: Tensor | Callable[[], Tensor] | None, scale: float, then: Callable[[], T]) -> T:
    with torch.no_grad():
        block.step(base() if callable(base) else base, scale)
        return then()


def topology_of(context: Context) -> Topology:
    """The context's topology.

    Raises:
        UserError: there is none, and this mixing needs one.
    """
    if context.topology is None:
        raise UserError("this mixing needs a topology", key="mixing.topology", hint='write for example "ring"')
    return context.topology


def chosen(context: Context, kind: type[OptionsT]) -> OptionsT:
    """The context's options, which are of this kind; or their defaults, where it was made without any."""
    return context.options if isinstance(context.options, kind) else kind()
