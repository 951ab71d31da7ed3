"""Messages whose tensors travel through an engine, from device to device.

The sender puts an ``offer`` on the ordinary connection: the message's header without its tensors. The receiver
allocates them at once, whether or not its program is waiting, and the engine fills them when their turn comes. As on
any other connection, a send therefore never waits for the receiver's program, and crossing sends cannot deadlock.

A peer's messages are delivered in the order in which they were sent, whichever path they took; priorities have no
effect. Messages that share a `Collective` become one broadcast or reduction, and may overtake others.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Coroutine, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import count
from typing import Any, cast

import torch
from torch import Tensor

from shoal.core.world import Message, Payload, Peer, Tag
from shoal.errors import Late, PeerLost, ShoalError
from shoal.transport import Frame
from shoal.transport.frame import described, dtype_of
from shoal.worlds.engine.engine import Engine, Pending
from shoal.worlds.engine.order import Call


@dataclass(slots=True)
class _Slot:
    """A message's place in its sender's order. `deliver` is None while its tensors are on their way."""

    deliver: Callable[[], None] | None = None


class Transfers:
    """One peer's messages to and from the other `peers` of its fast group.

    Args:
        sums: reductions may be used, which change the order of additions.
        allocate: makes a tensor of this shape and dtype on `device`.
        deliver: called with each message that arrives through the engine.
        fail: called if the engine fails while it receives.
    """

    def __init__(
        self,
        me: Peer,
        peers: Collection[Peer],
        engine: Engine,
        *,
        device: torch.device,
        sums: bool,
        allocate: Callable[[Sequence[int], torch.dtype], Tensor],
        deliver: Callable[[Message], None],
        fail: Callable[[Exception], None],
    ) -> None:
        self._me = me
        self.peers = frozenset(peers)
        self._engine = engine
        self._device = device
        self._sums = sums
        self._allocate = allocate
        self._deliver = deliver
        self._fail = fail
        self._numbers = count()
        self._outgoing: dict[Call, dict[Peer, Frame]] = {}  # offers of broadcasts whose other messages will follow
        self._incoming: dict[Call, dict[Peer, Message]] = {}  # likewise, of reductions
        self._slots: dict[Peer, deque[_Slot]] = defaultdict(deque)
        self._receiving: dict[asyncio.Task[None], Collection[Peer]] = {}  # with the peers that each waits for

    def carries(self, body: Payload) -> bool:
        """Whether `body` goes through the engine: it has elements, and all of them are on the device."""
        on_device = all(tensor.device.type == self._device.type for tensor in body.tensors)
        return on_device and any(tensor.numel() for tensor in body.tensors)

    async def send(self, to: Peer, frame: Frame) -> None:
        """Returns when the frame's tensors may be written again. Raises as `Engine.finish`."""
        call = self._call(to, frame)
        tag = frame.tag
        body = frame.body
        header = (tag.part, tuple(call), tuple(map(described, body.tensors)))
        offers = self._outgoing.setdefault(call, {})
        offers[to] = Frame(replace(tag, part=header), Payload((), body.nbytes, body.codec), "offer", frame.mark)
        if call.operation == "broadcast" and len(offers) < len(call.group) - 1:
            return  # the last message's tensors stand for all
        for peer, offer in self._outgoing.pop(call).items():
            self._engine.send_control(peer, offer)
        with suppress(PeerLost):  # the receiver has finished or given up the step; a connection would drop it too
            await self._engine.finish(self._engine.begin(call, body.tensors))

    def _call(self, to: Peer, frame: Frame) -> Call:
        tag = frame.tag
        shared = frame.body.collective
        usable = shared is not None and len(shared.peers) > 1 and self.peers.issuperset(shared.peers)
        if shared is None or not usable or (shared.operation == "reduce" and not self._sums):
            return Call("send", tag.kind, tag.step, (next(self._numbers),), (self._me, to), self._me, frame.mark)
        root = self._me if shared.operation == "broadcast" else to
        group = tuple(sorted((root, *shared.peers)))
        return Call(shared.operation, tag.kind, tag.step, shared.key, group, root, frame.mark)

    def take(self, source: Peer, offer: Frame) -> None:
        """Prepare to receive what `source` offers."""
        part, fields, shapes = cast(tuple[Any, ...], offer.tag.part)
        call = Call(*fields)
        tag = Tag(offer.tag.kind, offer.tag.step, part)
        messages = self._incoming.setdefault(call, {})
        if source == call.callers[0]:
            tensors = tuple(self._allocate(shape, dtype_of(name)) for name, shape in shapes)
        else:  # the first message of a reduction gets the sum, and the others get zeros
            tensors = tuple(self._allocate((), dtype_of(name)).zero_().expand(shape) for name, shape in shapes)
        messages[source] = Message(source, tag, replace(offer.body, tensors=tensors), offer.mark)
        if len(messages) < len(call.callers):
            return
        buffers = self._incoming.pop(call)[call.callers[0]].body.tensors
        slot = _Slot()
        if call.operation == "reduce":
            for buffer in buffers:
                buffer.zero_()
        if call.operation == "send":
            self._slots[source].append(slot)
        self._start(self._receive(self._engine.begin(call, buffers), [*messages.values()], slot), call.group)

    def _start(self, work: Coroutine[Any, Any, None], peers: Collection[Peer]) -> None:
        task = asyncio.get_running_loop().create_task(work, name="receive through the engine")
        self._receiving[task] = peers
        task.add_done_callback(self._receiving.pop)

    async def _receive(self, pending: Pending, messages: Sequence[Message], slot: _Slot) -> None:
        try:
            await self._engine.finish(pending)
        except PeerLost, Late:  # it was never started; a receive for it has a deadline of its own
            messages = ()
        except ShoalError as error:
            self._fail(error)
            return

        def deliver() -> None:
            for message in messages:
                self._deliver(message)

        if pending.call.operation == "send":
            slot.deliver = deliver
            self._flush(pending.call.root)
        else:
            deliver()

    def in_order(self, source: Peer, deliver: Callable[[], None]) -> None:
        """Call `deliver` once the messages that `source` has offered so far are delivered."""
        self._slots[source].append(_Slot(deliver))
        self._flush(source)

    def _flush(self, source: Peer) -> None:
        slots = self._slots[source]
        while slots and (deliver := slots[0].deliver) is not None:
            slots.popleft()
            deliver()

    def when_drained(self, source: Peer, then: Callable[[], None]) -> None:
        """Call `then` once `source` has left the engine, and all that it sent is delivered."""

        async def drain() -> None:
            await asyncio.shield(self._engine.left(source))
            if receiving := [task for task, peers in self._receiving.items() if source in peers]:
                await asyncio.wait(receiving)
            then()

        self._start(drain(), ())

    def expire(self, marks: Collection[int]) -> None:
        """Forget the incomplete broadcasts of these earlier memberships."""
        self._outgoing = {call: offers for call, offers in self._outgoing.items() if call.mark not in marks}

    def close(self) -> None:
        for task in self._receiving:
            task.cancel()
