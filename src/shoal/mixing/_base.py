"""Base class of all synchronisation algorithms: the context, default hooks and the local optimizer step."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache, partial
from typing import Any, cast

import torch
from pydantic import BaseModel
from torch import Tensor

from shoal.core.state import Block
from shoal.core.state.block import step_each
from shoal.core.world import Key, Message, Owners, Payload, Peer, Tag, Task, Work
from shoal.errors import UserError
from shoal.mixing._guard import Guard
from shoal.mixing._protocol import Context, Traits
from shoal.topology import Topology


def _nothing() -> Any:
    """The default for `then` in `BaseMixing.step`."""


def reach(topology: Topology, owners: Owners, me: Peer, exchanges: int) -> dict[Peer, int]:
    """Owner → its exchanges up to the last one whose message has affected `me`, which has completed `exchanges`. Each
    exchange takes a worker's parameters one hop further."""
    reached = {me: exchanges}
    horizon = len(owners.peers) * topology.period(owners.peers, owners.island)  # enough for any path
    for number in reversed(range(max(0, exchanges - horizon), exchanges)):
        if len(reached) == len(owners.peers):
            break
        for peer in [*reached]:
            for source in topology.takes(owners.peers, owners.island, number, peer):
                reached.setdefault(source, number + 1)
    return dict.fromkeys(owners.peers, 0) | reached


def _reach_in(context: Context, exchanges: int) -> dict[Peer, int]:
    if context.topology is None or not context.blocks:
        return {}
    return reach(context.topology, context.blocks[0].owners, context.world.me, exchanges)


class BaseMixing:
    """An algorithm that does nothing before or after the updates."""

    traits = Traits()

    def __init__(self, context: Context) -> None:
        self.context = context
        self.world = context.world
        self.blocks = context.blocks
        self.gate = context.gate
        self._flight: dict[Key, Task[Any]] = {}
        """Bucket → the exchange that is in flight from one step to the next."""
        self._released: list[Block] = []
        """The buckets that the gate has released, and that `_stepping` has yet to take."""
        self._stepping: Task[None] | None = None
        self._reach = lru_cache(maxsize=2)(partial(_reach_in, context))
        self.guard = Guard(self.world, getattr(context.options, "mean", "plain"), self._refuse)
        """Validates contributions, for algorithms that read them individually."""

    def _refuse(self, peer: Peer, t: int, why: str) -> None:
        self.gate.refuse(peer, t, why)

    async def begin(self, t: int) -> int | None:
        return t

    async def end(self, t: int) -> None:
        pass

    async def settle(self) -> None:
        """Wait for all exchanges in flight. Their results are kept for the step that needs them."""
        for flight in self._flight.values():
            await flight

    async def leave(self) -> None:
        await self.settle()

    def merged(self, done: int, peer: Peer) -> int:
        return done

    def reached(self, exchanges: int, peer: Peer) -> int:
        """The number of exchanges of `peer` that have affected this worker after its own `exchanges`, for `merged`. It
        is lower if `peer` is several hops away."""
        return self._reach(exchanges).get(peer, exchanges)

    def awaited(self, t: int) -> int:
        return t

    async def compute[T](self, label: str, fn: Callable[[], T], nbytes: float, *, timing: T | None = None) -> T:
        """Run `fn`, which reads and writes `nbytes`, on the ``"update"`` lane."""
        found = await self.world.run(fn, Work(label, touched_bytes=float(nbytes), lane="update"), timing=timing)
        self.guard.flush()
        return found

    async def swap_direct(
        self, tag: Tag, to: Sequence[Peer], sources: Iterable[Peer], body: Payload
    ) -> tuple[dict[Peer, Message], Sequence[Task[None]]]:
        """Send `body` to `to`; return the messages from `sources` in peer order, and the pending sends."""
        sends = [self.world.spawn(self.world.send(peer, tag, body), tag.kind) for peer in to[:-1]]
        for peer in to[-1:]:  # the last, often the only one, needs no task of its own
            await self.world.send(peer, tag, body)
        others = [peer for peer in sorted(sources) if peer != self.world.me]
        return {peer: await self.world.recv(tag, source=peer) for peer in others}, sends

    async def step[T](
        self,
        block: Block,
        *,
        scale: float,
        base: Tensor | Callable[[], Tensor] | None = None,
        then: Callable[[], T] = _nothing,
        vectors: float = 0.0,
        timing: T | None = None,
    ) -> T:
        """Take the local optimizer step for `block` on the ``"update"`` lane, or through `Context.local_step`.

        Args:
            base: the parameters to step from, or a function that computes them; None for the current ones.
            then: runs after the step, and its result is returned.
            vectors: bucket-sized vectors that `base` and `then` read or write, in addition to the update.
            timing: returned instead in a timing-only simulation.
        """
        local_step = self.context.local_step
        work = update_work([block], vectors=vectors)
        if local_step is None:
            return await self.world.run(partial(_step, block, base, scale, then), work, timing=cast(T, timing))
        if callable(base):
            base = await self.world.run(base, work)
        await local_step(block, base, scale)
        return cast(T, None) if then is _nothing else await self.world.run(then, work)

    async def clip_and_step(self, block: Block, t: int, *, square: float | None = None) -> None:
        """Pass the gate and `step`, where nothing follows the step. The gate releases all buckets at once, so their
        norms take one computation, and their updates another. `square` is as for `Gate.scale`."""
        scale = await self.gate.scale(block, t, square=square, unchanged=True)
        if not self.gate.checks or self.context.local_step is not None:
            await self.step(block, scale=scale)
            return
        if not self._released:
            self._stepping = self.world.spawn(self._step_released(scale), "update")
        self._released.append(block)
        assert self._stepping is not None
        await self._stepping

    async def _step_released(self, scale: float) -> None:
        blocks = self._released
        self._released = []
        await self.world.run(partial(step_each, blocks, scale), update_work(blocks))


def update_work(blocks: Sequence[Block], *, steps: int = 1, vectors: float = 0.0) -> Work:
    """So many `steps` of the optimizer on each of `blocks`, which also read or write `vectors` of its size."""
    touched = sum(steps * block.update_bytes + vectors * block.nbytes for block in blocks)
    flops = steps * sum(block.spec.update_flops for block in blocks)
    return Work("update", flops=flops, touched_bytes=touched, lane="update")


def _step[T](block: Block, base: Tensor | Callable[[], Tensor] | None, scale: float, then: Callable[[], T]) -> T:
    with torch.no_grad():
        block.step(base() if callable(base) else base, scale)
        return then()


def topology_of(context: Context) -> Topology:
    """The context's topology.

    Raises:
        UserError: there is none.
    """
    if context.topology is None:
        raise UserError("this mixing needs a topology", key="mixing.topology", hint='write for example "ring"')
    return context.topology


def options_of[OptionsT: BaseModel](context: Context, kind: type[OptionsT]) -> OptionsT:
    """The context's options if they are a `kind`, else the defaults."""
    return context.options if isinstance(context.options, kind) else kind()
