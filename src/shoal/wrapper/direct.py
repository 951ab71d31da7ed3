"""Gradient all-reduce straight through torch.distributed, for processes on one machine.

Links within a machine are so fast that the event loop, its threads and Python's interpreter lock cost more than the
transfer. So the backward pass itself hands each bucket to Gloo or NCCL, in a fixed order, as DDP does. The world still
watches the peers, and names one that fails.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from operator import itemgetter
from typing import Any

import torch

from shoal.core.decisions import decide_at_leader
from shoal.core.state import Block
from shoal.core.state.wrapped_blocks import wrapped_parameters
from shoal.core.world import Peer, Tag, World
from shoal.errors import Late, PeerLost, ShoalError, UserError
from shoal.transport import engines
from shoal.worlds.process_addresses import PORT_RANGE
from shoal.worlds.process_backend import LOOPBACK
from shoal.worlds.rendezvous import connect_store, serve_store
from shoal.worlds.settings import WorldSettings
from shoal.wrapper.background import CALL_ORDER_HINT, Background

POLL_S = 0.5
"""How often a waiting process checks that its peers are alive."""
GPU_POLL_S = 1e-4
STAMPS = 1024
"""Steps are compared modulo this, so that the sum of their numbers is exact in float32."""


@dataclass(frozen=True, slots=True)
class Route:
    """How gradients travel: through `backend` ("Gloo" or "NCCL"), or Shoal's ring if that is None."""

    backend: str | None
    reason: str

    def __str__(self) -> str:
        path = "Shoal's ring" if self.backend is None else f"torch.distributed ({self.backend})"
        return f"gradients are averaged through {path}: {self.reason}"


def choose_route(background: Background, machines: Mapping[Peer, int], optimizer_count: int) -> Route:
    """The faster route for uncompressed gradients. Collective; all processes get the same answer."""
    world = background.world
    count, gpu = len(world.peers), world.gpu

    def decide(reports: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
        backends, gpus = ({report[key] for report in reports} for key in ("backend", "gpu"))
        if len(set(machines.values())) > 1:
            return {"backend": None, "reason": f"the {count} processes are on several machines"}
        if any(report["port_range"] for report in reports):
            return {"backend": None, "reason": f"torch.distributed would not respect {PORT_RANGE}"}
        if backends == {"gloo"}:
            return {"backend": "Gloo", "reason": f"{count} processes on one machine"}
        if backends != {"nccl"} or len(gpus) < count:
            return {"backend": None, "reason": "NCCL needs a GPU of its own for each process"}
        if optimizer_count > 1 or any(report["other_wrappers"] for report in reports):  # their groups could deadlock
            return {"backend": None, "reason": "NCCL serves only one optimizer of one wrapper"}
        return {"backend": "NCCL", "reason": f"{count} GPUs in one machine"}

    mine = {
        "backend": engines.backend_for(world.device),
        "gpu": gpu and gpu.card,
        "port_range": bool(os.environ.get(PORT_RANGE)),
        "other_wrappers": len(wrapped_parameters) > 0,
    }
    return Route(**background.call(decide_at_leader(world, world.peers, Tag("route"), mine, decide)))


def connect(background: Background, settings: WorldSettings, number: int) -> engines.Group:
    """A private process group for optimizer `number`: NCCL on a GPU, otherwise Gloo. Collective.

    The processes meet at a store on loopback, because other machines may reach that of their launcher.
    """
    world = background.world
    hosted = serve_store(LOOPBACK, 0, settings.start_deadline) if world.me == world.peers[0] else None
    mine = {"port": 0 if hosted is None else hosted.port}
    first = background.call(decide_at_leader(world, world.peers, Tag("store", number), mine, itemgetter(0)))
    store = hosted or connect_store(LOOPBACK, first["port"], settings.start_deadline)
    rank, size = world.peers.index(world.me), len(world.peers)
    deadline = 2 * settings.wait_deadline  # `DirectSum` gives up first, with a better message
    if world.gpu is not None:
        world.gpu.select()  # NCCL connects the calling thread's current device
        return engines.nccl_group(store, rank=rank, size=size, deadline=deadline)
    return engines.gloo_group(store, rank=rank, size=size, host=LOOPBACK, deadline=deadline)


class DirectSum:
    """Sums the gradients of one optimizer's buckets. A round always covers all buckets, in their order."""

    def __init__(self, background: Background, group: engines.Group, settings: WorldSettings) -> None:
        self._background, self._settings = background, settings
        self._groups = [group]  # empty once closed
        self._wires: dict[Block, torch.Tensor] = {}  # each bucket's `wire`, followed by the step number
        self._order: list[Block] = []
        self._ready: set[Block] = set()
        self._works: list[Any] = []
        self._step = 0

    def add(self, blocks: Sequence[Block]) -> None:
        for block in blocks:
            self._wires[block] = wire = block.wire.new_zeros(len(block.wire) + 1)
            block.wire, block.g = wire[:-1], wire[: block.numel]
        self._order += blocks

    def start(self, block: Block, step: int) -> None:
        """The gradient of `block` is in its `wire`. It is issued once all earlier buckets have been."""
        self._ready.add(block)
        self._step = step
        while len(self._works) < len(self._order) and self._order[len(self._works)] in self._ready:
            wire = self._wires[self._order[len(self._works)]]
            wire[-1:].fill_(step % STAMPS)
            self._works.append(self._groups[0].allreduce([wire]))

    def results(self) -> Iterator[Block]:
        """Each bucket as soon as its sum has arrived. All must have been started.

        Raises:
            PeerLost, Late: as `World.recv`.
            UserError: the processes are at different steps.
        """
        world = self._background.world
        count = len(world.peers)
        for number, block in enumerate(self._order):
            try:
                self._wait(number)
            except ShoalError:
                self._abort()  # NCCL's kernel would spin on, and block an error handler that synchronises the GPU
                raise
            if float(self._wires[block][-1]) != count * (self._step % STAMPS):
                problem = f"the gradients of step {self._step} were added to those of another step"
                raise UserError(problem, hint="all processes must call backward() and step() equally often")
            moved = 2 * block.wire_nbytes * (count - 1) // count
            world.sent_bytes += moved
            world.received_bytes += moved
            yield block
        self._works, self._ready = [], set()

    def abandon(self) -> None:
        """Complete and discard a round that has begun, since the other processes may be further into it."""
        if self._ready:
            for block in self._order:
                self.start(block, self._step)
            for _ in self.results():
                pass

    def close(self) -> None:
        self._abort()
        self._groups, self._works, self._ready = [], [], set()

    def _abort(self) -> None:
        """End the pending operations, if any; the group is unusable afterwards."""
        if not all(work.is_completed() for work in self._works):
            engines.abandon(self._groups)
            engines.keep(self._groups)

    def _wait(self, number: int) -> None:
        world, settings = self._background.world, self._settings
        deadline = time.monotonic() + settings.wait_deadline
        while not self._completes(number):
            lost = self._lost_peer(within=0.01)
            if lost is not None and not self._completes(number):  # it may have finished its part before leaving
                raise lost
            if time.monotonic() > deadline:
                others = ", ".join(peer for peer in world.peers if peer != world.me)
                why = f"did not all reach the all-reduce within {settings.wait_deadline:g} s; {CALL_ORDER_HINT}"
                raise Late(others, self._step, why)
        try:
            self._works[number].wait()
        except RuntimeError as error:
            failure = ShoalError(f"the all-reduce of step {self._step} failed: {engines.brief(error)}")
            raise self._lost_peer(within=settings.peer_deadline) or failure from None

    def _completes(self, number: int) -> bool:
        """Whether the operation ends, well or not, within `POLL_S`."""
        work = self._works[number]
        if self._background.world.gpu is None:
            with suppress(RuntimeError):  # a time-out leaves Gloo's operation running
                work.wait(timedelta(seconds=POLL_S))
        else:  # a time-out would abort NCCL
            until = time.monotonic() + POLL_S
            while not work.is_completed() and time.monotonic() < until:
                time.sleep(GPU_POLL_S)
        return work.is_completed()

    def _lost_peer(self, within: float) -> PeerLost | None:
        try:
            self._background.call(_watch_peers(self._background.world, self._step, within), at_once=True)
        except PeerLost as lost:
            return PeerLost(lost.peer, self._step, lost.why)
        return None


async def _watch_peers(world: World, step: int, seconds: float) -> None:
    """Raise `PeerLost` if a peer has gone, or goes within `seconds`, by waiting for messages that nobody sends."""
    others = [peer for peer in world.peers if peer != world.me]
    waits = [asyncio.ensure_future(world.recv(Tag("never", step), source=peer)) for peer in others]
    try:
        done, _ = await asyncio.wait(waits, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for wait in waits:
            wait.cancel()
    errors = [wait.exception() for wait in waits if wait in done]
    for error in errors:
        if isinstance(error, PeerLost):
            raise error
