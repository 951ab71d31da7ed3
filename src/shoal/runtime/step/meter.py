"""Aggregates progress metrics: each worker sends its sums since the last report, and the leader adds them.

The messages are a few dozen bytes and are sent in the background. They are summed in peer order, so the results are the
same in every world.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from shoal.core.decisions import all_to_all, collect, read, to_payload
from shoal.core.world import Peer, Tag, Task, World, patiently

OnRows = Callable[[list[list[float]]], None]


@dataclass(slots=True)
class Tally:
    """Sums since the last report. `flops` and `computing_s` are those of the passes, without any recomputation's
    FLOPs. `extra_flops` is the equivalent of the work that company adds: a pipeline's recomputation and further
    passes, or the fixed costs of a replica's smaller ones."""

    loss: float = 0.0
    weight: float = 0.0
    seconds: float = 0.0
    flops: float = 0.0
    extra_flops: float = 0.0
    computing_s: float = 0.0

    def add(self, loss: float, weight: float, seconds: float = 0.0) -> None:
        self.seconds += seconds
        self.loss += loss
        self.weight += weight

    def mean(self) -> float | None:
        return self.loss / self.weight if self.weight else None


class Meter:
    """Sums numbers over peers at the leader without holding up training.

    `gather` may be called by all peers with the same (kind, step) and equally many values.

    Args:
        everyone: send the values to all peers, not only the leader, and wait for late joiners.
    """

    def __init__(self, world: World, *, everyone: bool = False) -> None:
        self._world = world
        self._peers = world.peers
        self._everyone = everyone
        self._pending: list[Task[None]] = []

    def gather(
        self, kind: str, step: int, values: Sequence[float], then: OnRows, *, spares: Collection[Peer] = ()
    ) -> None:
        """Send `values` to the leader; there, or everywhere, call `then` with those of all peers in their order.

        Args:
            spares: with `everyone`, peers that are not waited for. The others take their values for zeros.
        """
        self._pending = [task for task in self._pending if not task.done()]
        self._pending.append(
            self._world.spawn(self._collect(Tag(kind, step), list(values), then, spares), f"meter {kind}")
        )

    async def flush(self) -> None:
        """Wait for all pending `gather` calls."""
        for task in self._pending:
            await task
        self._pending.clear()

    async def _collect(self, tag: Tag, values: list[float], then: OnRows, spares: Collection[Peer]) -> None:
        own_row = torch.tensor(values, dtype=torch.float64)
        if self._everyone:
            rows = await self._exchange(tag, own_row, spares)
        else:
            rows = await collect(self._world, self._peers, tag, own_row)
        if rows is not None:
            then([row.tolist() for row in rows])

    async def _exchange(self, tag: Tag, own_row: Tensor, spares: Collection[Peer]) -> list[Tensor]:
        world = self._world
        workers = [peer for peer in self._peers if peer not in spares]
        like = own_row.new_zeros(len(workers), len(own_row))
        if world.me in spares:
            message = await patiently(lambda: world.recv(tag, source=workers[0]))
            table = read(message, like) if world.numeric else like
        else:
            messages = await all_to_all(world, workers, tag, to_payload(own_row), patient=True)
            received = {peer: read(message, own_row) for peer, message in messages.items() if world.numeric}
            table = torch.stack([received.get(peer, own_row) for peer in workers])
        if world.me == workers[0]:
            self._pending += [world.spawn(world.send(spare, tag, to_payload(table)), tag.kind) for spare in spares]
        rows = {world.me: own_row} | dict(zip(workers, table, strict=True))
        return [rows.get(peer, torch.zeros_like(own_row)) for peer in self._peers]
