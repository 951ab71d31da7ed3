"""Collectives of an engine (Gloo or NCCL), issued in an order that all peers share.

An engine hangs or aborts the process if two peers issue the collectives of a group in different orders or with
different sizes, and asynchronous tasks reach their collectives in no fixed order. So the order is agreed first:

1. A peer that reaches a collective sends ``ready`` to the leader (the first peer), with tag, group, dtype and size.
2. When the whole group is ready, the leader compares the announcements and sends ``go`` to the group.
3. Each peer issues collectives in the order of the ``go`` frames, one at a time, in one thread.

The leader's frames form one FIFO sequence over all groups, so any two peers issue their common collectives in the same
order, and every issued collective has been reached by its whole group. This costs one small round trip per collective
and needs no knowledge of the plan. Mismatched sizes or dtypes never reach the engine: the leader names the odd peer.

Collectives that recur in every step are agreed on only the first time (`RecurringOrder`). With NCCL each one is
agreed on, because it may hang if a GPU works on two groups at a time.

An engine has its own order of additions, so its sums are not bit-identical to the ring's.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from datetime import timedelta
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor

from shoal.core.world import Key, Peer, Tag
from shoal.errors import BadMessage, Late, ShoalError
from shoal.transport import Frame
from shoal.transport.engines import Group, PrefixStore, Store, Work, abandon, brief, gloo_group, keep, nccl_group
from shoal.transport.lane import Job, Lane

Call = tuple[str, int, Key, tuple[Peer, ...]]
"""Identifies a collective: kind, step and part of its tag, and its group."""
Shape = tuple[str, int]
"""Dtype and number of elements."""

_STALL_SECONDS = 60.0
"""Time limit for each of Gloo's segments, which are at most a megabyte."""

_LAST_WORDS = 1.0  # seconds to wait for news of the peer failure behind an engine error


class RecurringOrder:
    """A fixed order for all-reduces that recur in every step. Whichever is ready first, each peer issues them by round
    and then by position in `order`, so only the first occurrence of each needs the leader.

    They have a process group of their own, so other collectives cannot disturb the order.

    Args:
        name: unique to this order, and the same on all peers of the group.
        order: the parts of their tags.
    """

    def __init__(self, name: str, order: Sequence[Key]) -> None:
        self.name = name
        self._places = {part: place for place, part in enumerate(order)}
        self.lane = Lane("collectives")  # only waits: the engine runs several collectives at a time
        self._rounds = dict.fromkeys(order, 0)
        self._came: dict[int, tuple[Tensor, asyncio.Future[Job[None]]]] = {}
        self._turn = 0
        self._group: Group | None = None

    def bring(self, part: Key, x: Tensor) -> asyncio.Future[Job[None]]:
        """Queue `x` as the next all-reduce of `part`. The future resolves to its job once it is issued."""
        number = self._rounds[part] * len(self._places) + self._places[part]
        self._rounds[part] += 1
        issued: asyncio.Future[Job[None]] = asyncio.get_running_loop().create_future()
        self._came[number] = x, issued
        self._issue()
        return issued

    def open(self, group: Group) -> None:
        """Start issuing on the connected `group`."""
        self._group = group
        self._issue()

    def close(self) -> None:
        """Release the process group."""
        self._group = None

    def _issue(self) -> None:
        while self._group is not None and self._turn in self._came:
            x, issued = self._came.pop(self._turn)
            self._turn += 1
            flat = x.detach().contiguous()
            works = [self._group.allreduce([flat])] if x.numel() else []
            issued.set_result(self.lane.job(partial(_finish, works, flat, x)))


_Waiting = tuple[Tensor, asyncio.Future[Job[None]], RecurringOrder | None]


class Engine:
    """Issues one peer's Gloo or NCCL collectives in the shared order.

    Args:
        peers: all peers of the run, sorted; the first one leads.
        tell: sends a frame to a peer in FIFO order; does nothing if the peer is lost.
        deadline: seconds for one collective.
        prepare: initialises the issuing thread.
        until_done: blocks that thread until the device has finished its queued work.
    """

    def __init__(
        self,
        me: Peer,
        peers: Sequence[Peer],
        *,
        store: Store,
        host: str,
        device: torch.device,
        deadline: float,
        tell: Callable[[Peer, Frame], Coroutine[Any, Any, None]],
        prepare: Callable[[], None],
        until_done: Callable[[], None] = lambda: None,
    ) -> None:
        self._me, self._all, self._leader = me, tuple(peers), peers[0]
        self._store: Store | None = store
        self._host, self._device, self._nccl = host, device, False
        self._deadline, self._tell = deadline, tell
        self._loop = asyncio.get_running_loop()
        self._reached: dict[Call, dict[Peer, deque[Shape]]] = {}  # leader only: each peer's announcements, in order
        self._waiting: dict[Call, deque[_Waiting]] = {}  # local collectives that wait for ``go``
        self._groups: dict[tuple[tuple[Peer, ...], str], Group] = {}
        self._recurring: dict[tuple[str, tuple[Peer, ...], tuple[Key, ...]], RecurringOrder] = {}
        self._places: dict[tuple[str, Key, tuple[Peer, ...]], tuple[Shape, RecurringOrder]] = {}  # recurring ones
        self._telling: set[asyncio.Task[None]] = set()
        self._lane, self._until_done = Lane("collectives", prepare), until_done

    async def connect(self, *, shared: bool = False) -> None:
        """Connect the group of all peers, which most collectives use. Smaller groups are connected on first use.

        Args:
            shared: several peers share one GPU. NCCL refuses that, so Gloo is used.
        """
        self._nccl = self._device.type == "cuda" and not shared
        if len(self._all) > 1:
            await self._lane.submit(partial(self._group, self._all))

    async def all_reduce(self, x: Tensor, peers: Sequence[Peer], tag: Tag, order: Sequence[Key] = ()) -> None:
        """Sum `x` over `peers`, in place. Once started it is never withdrawn, since the others depend on it.

        Args:
            order: as in `World.collective`.

        Raises:
            BadMessage: a peer's tensor has another size or dtype.
            Late: the others did not reach it before the deadline.
            ShoalError: the engine failed.
        """
        if len(peers) == 1:
            return
        call: Call = (tag.kind, tag.step, tag.part, tuple(peers))
        shape = (str(x.dtype).removeprefix("torch."), x.numel())
        recurring = self._known(call, shape)
        if recurring is not None:
            issued = recurring.bring(tag.part, x)
        else:
            issued = self._ask(call, x, shape, self._ordered(call, shape, order))
        try:
            async with asyncio.timeout(self._deadline):
                job = await asyncio.shield(issued)
                if recurring is not None:  # no ``go`` has confirmed that the others have reached it
                    await asyncio.wait([job.done])
        except TimeoutError:
            others = ", ".join(peer for peer in peers if peer != self._me)
            why = f"did not all reach the all-reduce {tag.kind!r} {tag.part} within {self._deadline:g} s"
            raise Late(others, tag.step, why) from None
        job.done.add_done_callback(lambda done: done.cancelled() or done.exception())  # retrieved even if cancelled
        try:
            await asyncio.shield(job.done)
        except RuntimeError as error:
            await asyncio.sleep(_LAST_WORDS)
            raise ShoalError(f"the sum {tag.kind!r} of step {tag.step} failed in the engine: {brief(error)}") from None

    def _known(self, call: Call, shape: Shape) -> RecurringOrder | None:
        """The recurring order that `call` belongs to, if one was agreed in an earlier step."""
        kind, step, part, group = call
        before, recurring = self._places.get((kind, part, group), (shape, None))
        if before != shape:
            (dtype, numel), (old, had) = shape, before
            text = f"the sum {kind!r} {part} of step {step} has {numel} elements of {dtype}, and had {had} of {old}"
            raise ValueError(text)
        return recurring

    def _ordered(self, call: Call, shape: Shape, order: Sequence[Key]) -> RecurringOrder | None:
        """Register the first occurrence of `call` in a recurring order, if one applies."""
        kind, _, part, group = call
        if not order or self._device.type == "cuda":
            return None
        what = kind, group, tuple(order)
        if what not in self._recurring:
            self._recurring[what] = RecurringOrder(f"{kind} {order[0]}", order)
        self._places[kind, part, group] = shape, self._recurring[what]
        return self._recurring[what]

    def _ask(self, call: Call, x: Tensor, shape: Shape, recurring: RecurringOrder | None) -> asyncio.Future[Job[None]]:
        """Send ``ready`` for `call`. The future resolves when the leader's ``go`` arrives."""
        told: asyncio.Future[Job[None]] = self._loop.create_future()
        self._waiting.setdefault(call, deque()).append((x, told, recurring))
        kind, step, part, group = call
        self._say([self._leader], Frame(Tag(kind, step, (part, group, *shape)), purpose="ready"))
        return told

    def take(self, source: Peer, frame: Frame) -> None:
        """Handle a ``ready`` frame (at the leader) or a ``go`` frame (from it)."""
        part, group, *words = cast(tuple[Any, ...], frame.tag.part)
        call: Call = (frame.tag.kind, frame.tag.step, part, group)
        if frame.purpose == "ready":
            self._note(call, source, (words[0], words[1]))
        elif source == self._leader:
            self._go(call, *words)

    def close(self, seconds: float) -> None:
        """Release the engine and abort its pending operations.

        Gloo does not always notice the abort. The issuing thread then remains until Gloo's own time-out, and the
        groups until the process ends.
        """
        groups = list(self._groups.values())
        lanes = [self._lane, *(recurring.lane for recurring in self._recurring.values())]
        if not all(lane.idle for lane in lanes):
            abandon(groups)
        for lane in lanes:
            lane.finish()
        joined = [lane.join(seconds) for lane in lanes]
        if not all(joined):
            keep(groups)
        self._groups.clear()
        for recurring in self._recurring.values():
            recurring.close()
        self._store = None
        for task in self._telling:
            task.cancel()

    def _note(self, call: Call, source: Peer, shape: Shape) -> None:
        """At the leader: record that `source` has reached `call`, and send ``go`` once its whole group has."""
        reached = self._reached.setdefault(call, {peer: deque() for peer in call[3]})
        reached[source].append(shape)
        if not all(reached.values()):
            return
        shapes = {peer: came.popleft() for peer, came in reached.items()}
        if not any(reached.values()):
            del self._reached[call]
        kind, step, part, group = call
        odd = next((peer for peer in group if shapes[peer] != shapes[group[0]]), "")
        brought = [f"{peer!r} has {shapes[peer][1]} elements of {shapes[peer][0]}" for peer in (group[0], odd) if odd]
        self._say(group, Frame(Tag(kind, step, (part, group, odd, ", ".join(brought))), purpose="go"))

    def _go(self, call: Call, odd: Peer, why: str) -> None:
        """Handle ``go``: issue `call` next, unless the peers' sizes or dtypes differ."""
        waiting = self._waiting[call]
        x, told, recurring = waiting.popleft()
        if not waiting:
            del self._waiting[call]
        kind, step, part, group = call
        if not odd:
            told.set_result(self._lane.job(partial(self._reduce, x, group, recurring)))
        else:
            self._places.pop((kind, part, group), None)
            culprit = group[0] if odd == self._me else odd
            told.set_exception(BadMessage(culprit, step, f"{kind}{part}: cannot be summed, {why}"))

    def _say(self, to: Sequence[Peer], frame: Frame) -> None:
        """Send `frame` to each peer in its own task (tasks start in creation order); handle it locally at once."""
        for peer in to:
            if peer != self._me:
                task = self._loop.create_task(self._tell(peer, frame))
                self._telling.add(task)
                task.add_done_callback(self._telling.discard)
        if self._me in to:
            self.take(self._me, frame)

    # In the issuing thread.

    def _reduce(self, x: Tensor, group: tuple[Peer, ...], recurring: RecurringOrder | None) -> None:
        if recurring is not None:
            self._loop.call_soon_threadsafe(recurring.open, self._group(group, recurring.name))
        if x.numel() == 0:
            return
        flat = x.detach().contiguous()
        self._group(group).allreduce([flat]).wait(timedelta(seconds=self._deadline))
        if flat.data_ptr() != x.data_ptr():
            x.detach().copy_(flat)
        self._until_done()

    def _group(self, peers: tuple[Peer, ...], recurring: str = "") -> Group:
        """The process group of `peers`, either the general one or that of a recurring order; connected on first use.

        In a recurring order peers wait for each other inside the engine, so its time-out exceeds `all_reduce`'s."""
        if (peers, recurring) not in self._groups:
            if self._store is None:
                raise ShoalError("the world has ended")
            store = PrefixStore("/".join(("collective", *peers, recurring)), self._store)
            rank = peers.index(self._me)
            if self._nccl:
                made = nccl_group(store, rank=rank, size=len(peers), deadline=self._deadline)
            else:
                seconds = 2 * self._deadline if recurring else min(self._deadline, _STALL_SECONDS)
                made = gloo_group(store, rank=rank, size=len(peers), host=self._host, deadline=seconds)
            self._groups[peers, recurring] = made
        return self._groups[peers, recurring]


def _finish(works: list[Work], flat: Tensor, x: Tensor) -> None:
    """Wait for the work, if any, and drop it: an error's traceback would keep the engine's connections alive."""
    if works:
        works.pop().wait()
    if flat.data_ptr() != x.data_ptr():
        x.detach().copy_(flat)
