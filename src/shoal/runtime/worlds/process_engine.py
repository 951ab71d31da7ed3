"""An engine's own collectives (Gloo, NCCL) in an order that all peers share.

An engine hangs, or aborts the process, if two peers issue collectives of one group in different orders or with
different sizes, and tasks reach theirs in an order that nobody fixes. So nobody issues before the order is agreed:

1. A peer that has come to a collective says so to the leader of the run (the first of all peers): its tag, its group,
   its dtype and number of elements.
2. When all of the group have said so, the leader compares them and tells the whole group to go.
3. Each peer issues in the order of the leader's words, one at a time, in one thread.

The leader's words form one sequence over all groups, and messages of the leader arrive in the order of sending, so any
two peers issue what they share in the same order. What is told to go has been reached by everybody, so nothing that is
issued waits for something that is not. It costs one small round trip per collective, and no knowledge of the plan.
Unequal sizes or dtypes never reach the engine: the leader names the peer that differs.

Where a plan is known, because the same collectives come in every step, only their first time is agreed on in this way
(`Standing`). NCCL is always asked: it may hang if a device works on two groups at a time.

An engine's order of additions is its own: sums are not those of the ring to the bit.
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
"""What names a collective: kind, step and part of its tag, and its group."""
Shape = tuple[str, int]
"""Dtype and number of elements."""

_STALL_SECONDS = 60.0
"""Gloo moves a vector in segments of at most a megabyte, and each must make its way in this time."""

_LAST_WORDS = 1.0  # seconds in which the loss of a peer, which is why the engine failed, may become known


class Standing:
    """All of a group bring the same sums in every step, whichever is ready first. Each peer issues them by round, and
    within a round by their places in `order`; so a word about it is needed with the first of each only.

    They have a group of the engine to themselves, which nobody else's order can disturb.

    Args:
        name: the same for all of the group, and no other order's.
        order: the parts of their tags.
    """

    def __init__(self, name: str, order: Sequence[Key]) -> None:
        self.name = name
        self._places = {part: place for place, part in enumerate(order)}
        self.lane = Lane("collectives")  # only waits for the engine: it works on several at a time
        self._rounds = dict.fromkeys(order, 0)
        self._came: dict[int, tuple[Tensor, asyncio.Future[Job[None]]]] = {}
        self._turn = 0
        self._group: Group | None = None

    def bring(self, part: Key, x: Tensor) -> asyncio.Future[Job[None]]:
        """The next sum of `part` is of `x`. The result comes when it is issued, and can be waited for."""
        number = self._rounds[part] * len(self._places) + self._places[part]
        self._rounds[part] += 1
        issued: asyncio.Future[Job[None]] = asyncio.get_running_loop().create_future()
        self._came[number] = x, issued
        self._issue()
        return issued

    def open(self, group: Group) -> None:
        """`group` is connected."""
        self._group = group
        self._issue()

    def close(self) -> None:
        """Let go of the engine."""
        self._group = None

    def _issue(self) -> None:
        while self._group is not None and self._turn in self._came:
            x, issued = self._came.pop(self._turn)
            self._turn += 1
            flat = x.detach().contiguous()
            works = [self._group.allreduce([flat])] if x.numel() else []
            issued.set_result(self.lane.job(partial(_finish, works, flat, x)))


_Waiting = tuple[Tensor, asyncio.Future[Job[None]], Standing | None]


class Engine:
    """Args:
    peers: all peers of the run, sorted; the first one leads.
    tell: sends a frame to a peer, after all that was told it before; nothing happens where the peer is lost.
    deadline: seconds for one collective.
    prepare: settings of the thread that issues.
    until_done: waits there until the device has done what it was asked to.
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
        self._reached: dict[Call, dict[Peer, deque[Shape]]] = {}  # the leader's: who has said so, in order
        self._waiting: dict[Call, deque[_Waiting]] = {}  # mine, not told to go yet
        self._groups: dict[tuple[tuple[Peer, ...], str], Group] = {}
        self._standing: dict[tuple[str, tuple[Peer, ...], tuple[Key, ...]], Standing] = {}
        self._places: dict[tuple[str, Key, tuple[Peer, ...]], tuple[Shape, Standing]] = {}  # in standing orders
        self._telling: set[asyncio.Task[None]] = set()
        self._lane, self._until_done = Lane("collectives", prepare), until_done

    async def connect(self, *, shared: bool = False) -> None:
        """Connect the group of all peers, which most collectives are of; smaller groups when they are first used.

        Args:
            shared: several peers compute on one GPU, which NCCL refuses. Gloo does it then.
        """
        self._nccl = self._device.type == "cuda" and not shared
        if len(self._all) > 1:
            await self._lane.submit(partial(self._group, self._all))

    async def all_reduce(self, x: Tensor, peers: Sequence[Peer], tag: Tag, order: Sequence[Key] = ()) -> None:
        """Sum `x` over `peers`, in place. Once begun it is not withdrawn, for the others' sake.

        Args:
            order: as in `World.collective`.

        Raises:
            BadMessage: a peer brought another size or dtype.
            Late: the others did not come to it before the deadline.
            ShoalError: the engine failed.
        """
        if len(peers) == 1:
            return
        call: Call = (tag.kind, tag.step, tag.part, tuple(peers))
        shape = (str(x.dtype).removeprefix("torch."), x.numel())
        standing = self._known(call, shape)
        if standing is not None:
            issued = standing.bring(tag.part, x)
        else:
            issued = self._ask(call, x, shape, self._ordered(call, shape, order))
        try:
            async with asyncio.timeout(self._deadline):
                job = await asyncio.shield(issued)
                if standing is not None:  # and nobody has asked whether the others are there
                    await asyncio.wait([job.done])
        except TimeoutError:
            others = ", ".join(peer for peer in peers if peer != self._me)
            why = f"did not all come to the sum {tag.kind!r} {tag.part} within {self._deadline:g} s"
            raise Late(others, tag.step, why) from None
        job.done.add_done_callback(lambda done: done.cancelled() or done.exception())  # seen, though nobody waits
        try:
            await asyncio.shield(job.done)
        except RuntimeError as error:
            await asyncio.sleep(_LAST_WORDS)
            raise ShoalError(f"the sum {tag.kind!r} of step {tag.step} failed in the engine: {brief(error)}") from None

    def _known(self, call: Call, shape: Shape) -> Standing | None:
        """The order that `call` has a place in, if it has been agreed on in an earlier step."""
        kind, step, part, group = call
        before, standing = self._places.get((kind, part, group), (shape, None))
        if before != shape:
            (dtype, numel), (old, had) = shape, before
            text = f"the sum {kind!r} {part} of step {step} has {numel} elements of {dtype}, and had {had} of {old}"
            raise ValueError(text)
        return standing

    def _ordered(self, call: Call, shape: Shape, order: Sequence[Key]) -> Standing | None:
        """The same for the first time, on which the others are still to agree."""
        kind, _, part, group = call
        if not order or self._device.type == "cuda":
            return None
        what = kind, group, tuple(order)
        if what not in self._standing:
            self._standing[what] = Standing(f"{kind} {order[0]}", order)
        self._places[kind, part, group] = shape, self._standing[what]
        return self._standing[what]

    def _ask(self, call: Call, x: Tensor, shape: Shape, standing: Standing | None) -> asyncio.Future[Job[None]]:
        """Tell the leader that I have come to `call`. The result is there when all have."""
        told: asyncio.Future[Job[None]] = self._loop.create_future()
        self._waiting.setdefault(call, deque()).append((x, told, standing))
        kind, step, part, group = call
        self._say([self._leader], Frame(Tag(kind, step, (part, group, *shape)), purpose="ready"))
        return told

    def take(self, source: Peer, frame: Frame) -> None:
        """A word about the order: ``ready`` to the leader, ``go`` from it."""
        part, group, *words = cast(tuple[Any, ...], frame.tag.part)
        call: Call = (frame.tag.kind, frame.tag.step, part, group)
        if frame.purpose == "ready":
            self._note(call, source, (words[0], words[1]))
        elif source == self._leader:
            self._go(call, *words)

    def close(self, seconds: float) -> None:
        """Let go of the engine; what is going on in it is broken off.

        Gloo does not always notice that. Then the thread that issues is left behind until Gloo's own time-out, and the
        groups until the process ends.
        """
        groups = list(self._groups.values())
        lanes = [self._lane, *(standing.lane for standing in self._standing.values())]
        if not all(lane.idle for lane in lanes):
            abandon(groups)
        for lane in lanes:
            lane.finish()
        joined = [lane.join(seconds) for lane in lanes]
        if not all(joined):
            keep(groups)
        self._groups.clear()
        for standing in self._standing.values():
            standing.close()
        self._store = None
        for task in self._telling:
            task.cancel()

    def _note(self, call: Call, source: Peer, shape: Shape) -> None:
        """The leader's: `source` has come to `call`. When all of its group have, they go."""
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
        """All of the group have come to `call`: issue it next, unless what they brought does not fit."""
        waiting = self._waiting[call]
        x, told, standing = waiting.popleft()
        if not waiting:
            del self._waiting[call]
        kind, step, part, group = call
        if not odd:
            told.set_result(self._lane.job(partial(self._reduce, x, group, standing)))
        else:
            self._places.pop((kind, part, group), None)
            culprit = group[0] if odd == self._me else odd
            told.set_exception(BadMessage(culprit, step, f"{kind}{part}: cannot be summed, {why}"))

    def _say(self, to: Sequence[Peer], frame: Frame) -> None:
        """To others by a task each, which begin in the order in which they are made; to myself at once."""
        for peer in to:
            if peer != self._me:
                task = self._loop.create_task(self._tell(peer, frame))
                self._telling.add(task)
                task.add_done_callback(self._telling.discard)
        if self._me in to:
            self.take(self._me, frame)

    # In the issuing thread.

    def _reduce(self, x: Tensor, group: tuple[Peer, ...], standing: Standing | None) -> None:
        if standing is not None:
            self._loop.call_soon_threadsafe(standing.open, self._group(group, standing.name))
        if x.numel() == 0:
            return
        flat = x.detach().contiguous()
        self._group(group).allreduce([flat]).wait(timedelta(seconds=self._deadline))
        if flat.data_ptr() != x.data_ptr():
            x.detach().copy_(flat)
        self._until_done()

    def _group(self, peers: tuple[Peer, ...], standing: str = "") -> Group:
        """The engine's group of `peers`, for what is agreed on or for a standing order; connected when first asked for.

        In a standing order they wait for one another in the engine; before it gives up, `all_reduce` does."""
        if (peers, standing) not in self._groups:
            if self._store is None:
                raise ShoalError("the world has ended")
            store = PrefixStore("/".join(("collective", *peers, standing)), self._store)
            rank = peers.index(self._me)
            if self._nccl:
                made = nccl_group(store, rank=rank, size=len(peers), deadline=self._deadline)
            else:
                seconds = 2 * self._deadline if standing else min(self._deadline, _STALL_SECONDS)
                made = gloo_group(store, rank=rank, size=len(peers), host=self._host, deadline=seconds)
            self._groups[peers, standing] = made
        return self._groups[peers, standing]


def _finish(works: list[Work], flat: Tensor, x: Tensor) -> None:
    """Wait for the work, if there is any, and forget it: an error's traceback would keep the engine's connections."""
    if works:
        works.pop().wait()
    if flat.data_ptr() != x.data_ptr():
        x.detach().copy_(flat)
