"""Counts the bytes of every tensor that a virtual worker holds, from the moment it is made until nobody has it."""

from __future__ import annotations

import weakref
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Hashable, Iterator
from contextlib import contextmanager
from typing import Any, cast

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from shoal.core.world import Message, Peer, Tag, Work, World


class Allocations(TorchDispatchMode):
    """While it is entered: `held` and `peak` bytes of each owner. Whoever makes a tensor owns its memory."""

    def __init__(self) -> None:
        super().__init__()
        self.held: dict[Peer, int] = defaultdict(int)
        self.peak: dict[Peer, int] = defaultdict(int)
        self._owner: Peer | None = None
        self._known: set[int] = set()

    @contextmanager
    def of(self, owner: Peer) -> Iterator[None]:
        before = self._owner
        self._owner = owner
        try:
            yield
        finally:
            self._owner = before

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        out = func(*args, **(kwargs or {}))
        for tensor in (out,) if isinstance(out, torch.Tensor) else tree_leaves(out):
            if type(tensor) is torch.Tensor and tensor.device.type != "meta":  # and no fake one
                self.take(tensor)
        return out

    def take(self, tensor: torch.Tensor) -> None:
        """`made` is the owner's now, unless its memory has one."""
        memory = tensor.untyped_storage()
        owner = self._owner
        key = memory._cdata
        if owner is None or key in self._known:
            return
        self._known.add(key)
        self.held[owner] += memory.nbytes()
        self.peak[owner] = max(self.peak[owner], self.held[owner])
        weakref.finalize(memory, self._gone, key, owner, memory.nbytes())

    def _gone(self, key: int, owner: Peer, nbytes: int) -> None:
        self._known.remove(key)
        self.held[owner] -= nbytes


class Watched:
    """A world whose computations and arriving messages are counted."""

    def __init__(self, world: World, allocations: Allocations) -> None:
        self._world = world
        self._allocations = allocations

    def __getattr__(self, name: str) -> Any:
        return getattr(self._world, name)

    async def run(self, fn: Callable[[], Any], work: Work, *, timing: Any = None) -> Any:
        def counted() -> Any:
            with self._allocations.of(self._world.me):
                return fn()

        return await self._world.run(counted, work, timing=timing)

    def reach(self, fn: Callable[[Callable[[Hashable], None]], Any], work: Work) -> AsyncIterator[Hashable]:
        def counted(mark: Callable[[Hashable], None]) -> Any:
            with self._allocations.of(self._world.me):
                return fn(mark)

        return self._world.reach(counted, work)

    async def recv(self, tag: Tag, *, source: Peer, within: float | None = None) -> Message:
        message = await self._world.recv(tag, source=source, within=within)
        with self._allocations.of(self._world.me):
            for arrived in message.body.tensors:
                self._allocations.take(arrived)
        return message


def watched(world: World, allocations: Allocations) -> World:
    return cast(World, Watched(world, allocations))
