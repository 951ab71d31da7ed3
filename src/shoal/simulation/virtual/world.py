"""One peer's simulated `World`.

Computations and messages take the times that the device and network models predict. All peers share one process and
one virtual clock (see `shoal.simulation.virtual.simulation`). The same seeds give a bit-identical run.
"""

from __future__ import annotations

import asyncio
import errno
import math
import os
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Hashable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor

from shoal.core.world import Key, Link, Members, Message, Payload, Peer, Tag, Work
from shoal.errors import PeerLost
from shoal.simulation.virtual.clock import VirtualLoop, tell
from shoal.simulation.virtual.collective import Collectives
from shoal.simulation.virtual.computations import Computation, Lanes, Marks
from shoal.simulation.virtual.delivery import Address, Delivery, Transfer
from shoal.simulation.virtual.wire import Wire
from shoal.utils.trace import Event
from shoal.worlds.peer import ROSTER, PeerWorld, Replay
from shoal.worlds.ring import ring_all_reduce
from shoal.worlds.task_group import TaskGroup


class Shared(ABC):
    """The state that all worlds of a simulated run share.

    Attributes:
        addresses: the endpoints of all peers that have ever taken part.
        collectives: computes collectives analytically; None sends the ring's messages.
    """

    loop: VirtualLoop
    post: Delivery
    addresses: dict[Peer, Address]
    collectives: Collectives | None
    wire: Wire | None
    numeric: bool
    seed: int

    @abstractmethod
    def members_at(self, t: int) -> Members:
        """The members at step `t`; called when a worker reaches that step."""


class VirtualWorld(PeerWorld):
    """Implements `shoal.core.world.World`; made by a `Simulation`.

    Args:
        members: the membership when this peer starts.
        on_step: called with every step that this peer mentions in an event or an outgoing message.
    """

    def __init__(
        self,
        shared: Shared,
        address: Address,
        lanes: Lanes,
        tasks: TaskGroup,
        *,
        members: Members,
        replay: Replay,
        on_step: Callable[[int], None] | None = None,
    ) -> None:
        super().__init__(address.peer, members, address.inbox, address.trace, tasks, shared.seed, replay)
        self._shared, self._address, self._lanes, self._on_step = shared, address, lanes, on_step
        self._loop, self.numeric = shared.loop, shared.numeric
        self.device = torch.device("cpu" if shared.numeric else "meta")

    async def _planned(self, t: int) -> Members:
        return self._shared.members_at(t)

    @property
    def sent_bytes(self) -> int:
        return self._address.sent_bytes

    @property
    def received_bytes(self) -> int:
        return self._address.received_bytes

    def now(self) -> float:
        return self._loop.time()

    async def sleep(self, seconds: float) -> None:
        self._notice()
        woken = self._loop.create_future()
        self._shared.loop.at(self._address.sleep.awake(self._loop.time() + max(0.0, seconds)), tell, woken)
        await woken

    # ---------------------------------------------------------------------------------------------- messages

    async def send(self, to: Peer, tag: Tag, body: Payload, *, priority: int = 0) -> None:
        """As `World.send`. `priority` changes nothing here: transfers share links fairly."""
        self._notice()
        target = self._shared.addresses.get(to)
        if target is None or to == self.me:
            raise ValueError(f"{self.me!r} cannot send to {to!r}: peers of this run are {', '.join(self.peers)}")
        self._mention(tag.step)
        why = self._inbox.lost(to)
        if why is not None:
            raise PeerLost(to, tag.step, why)
        lent = body.tensors if self.numeric else ()
        copies = tuple(t.detach().clone(memory_format=torch.contiguous_format) for t in lent)
        message = Message(self.me, tag, Payload(copies, body.nbytes, body.codec), self._mark(to))
        transfer = Transfer(self._address, target, message, lent, self._loop.create_future(), self._charge(message, to))
        self._shared.post.send(transfer)
        try:
            await transfer.done
        except asyncio.CancelledError:
            if self.open:
                self._shared.post.withdraw(transfer)
            raise

    def note(self, to: Peer, text: str) -> None:
        """Send a message of the membership protocol."""
        target = self._shared.addresses.get(to)
        if target is None or self._address.gone:
            return
        done = self._loop.create_future()
        done.add_done_callback(lambda done: done.exception())  # ignore a failed receiver
        message = Message(self.me, Tag(ROSTER, 0, (text,)), Payload((), len(text)))
        charged = self._charge(replace(message, body=Payload((), 0)), to)  # the text travels in the tag
        self._shared.post.send(Transfer(self._address, target, message, (), done, charged))

    def _charge(self, message: Message, to: Peer) -> int | None:
        wire = self._shared.wire
        if wire is None:
            return None
        if self._shared.post.strain_on(self.me, to) is not None:  # heartbeats to the others do not take that path
            return wire.charge(message, self.now(), connections=1)
        connected = self.peers if self.roster is None else self.roster.here
        return wire.charge(message, self.now(), connections=len(connected) - 1)

    # ------------------------------------------------------------------------------------------ computations

    def _computes(self) -> bool:
        return self._lanes.busy

    async def _at_rest(self) -> None:
        await self._lanes.at_rest()

    async def run[T](self, fn: Callable[[], T], work: Work, *, timing: T | None = None) -> T:
        self._notice()
        if work.label == "checkpoint" and self._address.disk:
            fn = partial(self._save, fn)
        computation = Computation(fn if self.numeric else None, work, self._loop.create_future(), timing)
        self._lanes.add(computation)
        return await computation.future

    def _save[T](self, fn: Callable[[], T]) -> T:
        """`fn`, unless the disk is full."""
        if any(full.at <= self.now() < full.at + full.seconds for full in self._address.disk):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return fn()

    def reach(self, fn: Callable[[Callable[[Hashable], None]], Any], work: Work) -> AsyncIterator[Hashable]:
        self._notice()
        computation = Computation(None, work, self._loop.create_future())
        if self.numeric:
            computation.call = partial(fn, computation.marked.append)
        return Marks(self._lanes, computation)

    def waiter(self, task: object) -> None:
        """As `World.waiter`."""

    def beside[T](self, fn: Callable[[], T], work: Work) -> Callable[[], T]:
        result = fn()
        return lambda: result

    async def _sum(self, x: Tensor, peers: Sequence[Peer], tag: Tag, nbytes: int | None, order: Sequence[Key]) -> None:
        """All-reduce analytically, or with the ring's messages if the simulation expands collectives."""
        self._notice()
        self._mention(tag.step)
        collectives = self._shared.collectives
        if collectives is None or len(peers) == 1:
            await ring_all_reduce(self, x, peers, tag, nbytes=nbytes)
            return
        nbytes = x.numel() * x.element_size() if nbytes is None else nbytes
        await collectives.reduce(self._address, x, peers, tag, nbytes)

    # ------------------------------------------------------------------------------------------------- other

    def link(self, to: Peer) -> Link:
        network = self._shared.post.network
        return Link(network.latency(self.me, to), math.inf if self._shared.wire else network.bandwidth(self.me, to))

    def event(self, kind: str, **fields: Any) -> None:
        self._trace.event(Event(self.me, kind, self._loop.time(), fields))
        self._mention(fields.get("step"))

    def _mention(self, step: Any) -> None:
        """Trigger a crash that is planned for this step."""
        if self._on_step is not None and isinstance(step, int):
            self._on_step(step)
            self._notice()

    def _notice(self, step: int | None = None) -> None:
        """Stop a crashed peer from doing anything more, even in its tasks' clean-up."""
        if self._address.gone:
            raise asyncio.CancelledError
