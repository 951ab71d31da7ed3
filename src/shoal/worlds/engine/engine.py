"""Issues one peer's operations to an engine (Gloo or NCCL): all-reduces, and the transfers of fast links.

One thread issues them one at a time, in the order that all peers share (`shoal.worlds.engine.order`), and
waits for each to finish on the device. `shoal.transport.engines` says why NCCL needs this; Gloo is driven in the same
way. The exception is Gloo without fast links, where all-reduces that recur in every step run concurrently
(`RecurringOrder`).

An engine has its own order of additions, so a sum of more than two tensors is not bit-identical to the ring's.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Coroutine, Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any

import torch
from torch import Tensor

from shoal.core.world import Key, Peer, Tag
from shoal.errors import BadMessage, Late, PeerError, ShoalError
from shoal.tensors.storage import byte_view
from shoal.transport import Frame
from shoal.transport.engines import (
    Group,
    PrefixStore,
    Store,
    Work,
    abandon,
    brief,
    gloo_group,
    keep,
    nccl_group,
    rooted,
)
from shoal.transport.lane import Job, Lane
from shoal.worlds.engine.order import Call, SharedOrder

TRIAL_S = 15.0
TRIAL_ELEMENTS = 1 << 18
_STALL_SECONDS = 60.0
"""Time limit for each of Gloo's segments, which are at most a megabyte."""

_FAILURE_NEWS_SECONDS = 1.0  # seconds to wait for news of the peer failure behind an engine error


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
        self._ready: dict[int, tuple[Tensor, asyncio.Future[Job[None]]]] = {}
        self._turn = 0
        self._group: Group | None = None

    def bring(self, part: Key, x: Tensor) -> asyncio.Future[Job[None]]:
        """Queue `x` as the next all-reduce of `part`. The future resolves to its job once it is issued."""
        number = self._rounds[part] * len(self._places) + self._places[part]
        self._rounds[part] += 1
        issued: asyncio.Future[Job[None]] = asyncio.get_running_loop().create_future()
        self._ready[number] = x, issued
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
        while self._group is not None and self._turn in self._ready:
            x, issued = self._ready.pop(self._turn)
            self._turn += 1
            flat = x.detach().contiguous()
            works = [self._group.allreduce([flat])] if x.numel() else []
            issued.set_result(self.lane.job(partial(_finish, works, flat, x)))


def _finish(works: list[Work], flat: Tensor, x: Tensor) -> None:
    """Wait for the work, if any, and drop it: an error's traceback would keep the engine's connections alive."""
    if works:
        works.pop().wait()
    if flat.data_ptr() != x.data_ptr():
        x.detach().copy_(flat)


@dataclass(slots=True, eq=False)
class Pending:
    """This peer's part in an operation. `issued` resolves to its job when its turn has come."""

    call: Call
    tensors: Sequence[Tensor]
    issued: asyncio.Future[Job[None]]
    recurring: RecurringOrder | None = None


class Engine:
    """Issues one peer's operations in the shared order.

    Args:
        peers: all peers of the engine, sorted; the first one leads.
        send: sends a frame to a peer in FIFO order; does nothing if the peer is lost.
        deadline: seconds for one operation.
        prepare: initialises the issuing thread.
        until_done: blocks that thread until the device has finished its queued work.
        after_queued: makes a function wait for the device work that the event loop has queued so far.
        concurrent: let recurring all-reduces on a CPU run concurrently. They cannot be interrupted.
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
        send: Callable[[Peer, Frame], Coroutine[Any, Any, None]],
        prepare: Callable[[], None],
        until_done: Callable[[], None] = lambda: None,
        after_queued: Callable[[Callable[[], None]], Callable[[], None]] = lambda fn: fn,
        concurrent: bool = True,
    ) -> None:
        self._me = me
        self.peers = tuple(peers)
        self._store: Store | None = store
        self._host = host
        self._device = device
        self._nccl = False
        self._deadline = deadline
        self._send = send
        self._concurrent = concurrent and device.type != "cuda"
        self._loop = asyncio.get_running_loop()
        self._order = SharedOrder(me, peers, send=self.send_control, on_go=self._go)
        self._waiting: dict[Call, deque[Pending]] = {}  # for their turn
        self._due: deque[Call] = deque()  # in the shared order; the first may wait for this peer's buffers
        self._left: dict[Peer, asyncio.Future[None]] = defaultdict(self._loop.create_future)
        self._groups: dict[tuple[tuple[Peer, ...], str], Group] = {}
        self._recurring: dict[tuple[str, tuple[Peer, ...], tuple[Key, ...]], RecurringOrder] = {}
        self._places: dict[tuple[str, Key, tuple[Peer, ...]], tuple[tuple[str, int], RecurringOrder]] = {}
        self._sending: set[asyncio.Task[None]] = set()
        self._lane = Lane("collectives", prepare)
        self._until_done = until_done
        self._after_queued = after_queued

    async def connect(self, *, shared: bool = False) -> None:
        """Connect the group of all peers, which carries point-to-point transfers and most collectives. Smaller groups
        are connected on first use.

        Args:
            shared: not every peer has a GPU of its own. NCCL refuses that, so Gloo is used.
        """
        self._nccl = self._device.type == "cuda" and not shared
        if len(self.peers) > 1:
            await self._lane.submit(partial(self._group, self.peers))

    async def sums_correctly(self) -> bool:
        """Try one sum over all peers. Between GPUs with a broken peer-to-peer path, it connects but never ends."""

        def attempt() -> bool:
            ones = torch.ones(TRIAL_ELEMENTS, device=self._device)
            self._group(self.peers).allreduce([ones]).wait()
            self._until_done()
            return bool((ones == len(self.peers)).all())

        try:
            return len(self.peers) == 1 or await asyncio.wait_for(self._lane.submit(attempt), TRIAL_S)
        except TimeoutError, RuntimeError:
            return False

    async def all_reduce(
        self, x: Tensor, peers: Sequence[Peer], tag: Tag, order: Sequence[Key] = (), *, mark: int = 0
    ) -> None:
        """Sum `x` over `peers`, in place. Raises as `finish`.

        Args:
            order: as in `World.collective`.
        """
        if len(peers) == 1:
            return
        call = Call("all-reduce", tag.kind, tag.step, tag.part, tuple(peers), mark=mark)
        if (recurring := self._known(call, x)) is not None:
            await self.finish(Pending(call, (), recurring.bring(tag.part, x), recurring))
            return
        try:
            await self.finish(self.begin(call, [x], self._ordered(call, x, order)))
        except BadMessage:
            self._places.pop((call.kind, call.part, call.group), None)
            raise

    def begin(self, call: Call, tensors: Sequence[Tensor], recurring: RecurringOrder | None = None) -> Pending:
        """Take part in `call` with `tensors`, which are borrowed until `finish` ends. An operation is never withdrawn,
        since the others depend on it."""
        pending = Pending(call, tensors, self._loop.create_future(), recurring)
        pending.issued.add_done_callback(_retrieve)
        self._waiting.setdefault(call, deque()).append(pending)
        if self._me in call.callers:
            self._order.announce(call, _shape(tensors[0]))
        elif call in self._due:
            self._issue()
        elif (error := self._order.refusal(call)) is not None:
            self._go(call, error)
        return pending

    async def finish(self, pending: Pending) -> None:
        """Wait for an operation to end. After a cancellation or a time-out it no longer touches its tensors.

        Raises:
            BadMessage: a peer's tensor has another size or dtype.
            PeerLost: a participant has finished its program.
            Late: the others did not reach it before the deadline.
            ShoalError: the engine failed.
        """
        call = pending.call
        try:
            async with asyncio.timeout(self._deadline):
                job = await asyncio.shield(pending.issued)
                job.done.add_done_callback(_retrieve)
                if pending.recurring is not None:  # no ``go`` may have confirmed that the others have reached it
                    await asyncio.wait([job.done])
            await asyncio.shield(job.done)
        except TimeoutError:
            await self._release(pending)
            others = ", ".join(peer for peer in call.group if peer != self._me)
            why = f"did not all reach the {call.operation} {call.kind!r} {call.part} within {self._deadline:g} s"
            raise Late(others, call.step, why) from None
        except asyncio.CancelledError:
            await self._release(pending)
            raise
        except RuntimeError as error:
            await asyncio.sleep(_FAILURE_NEWS_SECONDS)
            others = ", ".join(peer for peer in call.group if peer != self._me)
            what = f"the {call.operation} {call.kind!r} of step {call.step} with {others}"
            raise ShoalError(f"{what} failed in the engine: {brief(error)}") from None

    async def _release(self, pending: Pending) -> None:
        """Return the caller's tensors: continue on copies, or wait for an operation that is under way."""
        if not pending.issued.done():
            pending.tensors = [tensor.detach().clone() for tensor in pending.tensors]
        elif pending.recurring is None and pending.issued.exception() is None:
            await asyncio.wait([pending.issued.result().done])

    def leave(self) -> asyncio.Future[None]:
        """Take part in no further operations. Resolves when those that the others count on have ended."""
        self._order.leave()
        return self.left(self._me)

    def left(self, peer: Peer) -> asyncio.Future[None]:
        """Resolves when `peer` has left and this peer's operations with it have ended."""
        return self._left[peer]

    def take(self, source: Peer, frame: Frame) -> None:
        """Handle a ``ready`` frame (at the leader) or a ``go`` frame (from it)."""
        self._order.take(source, frame)

    def expire(self, marks: Collection[int]) -> None:
        """As `SharedOrder.expire`."""
        self._order.expire(marks)

    def send_control(self, to: Peer, frame: Frame) -> None:
        """Send a control frame in a task of its own. Tasks start in the order of their creation."""
        task = self._loop.create_task(self._send(to, frame))
        self._sending.add(task)
        task.add_done_callback(self._sending.discard)

    def close(self, seconds: float) -> None:
        """Release the engine and abort its pending operations.

        Gloo does not always notice the abort. The issuing thread then remains until Gloo's own time-out, and the
        groups until the process ends.
        """
        groups = list(self._groups.values())
        lanes = [self._lane, *(recurring.lane for recurring in self._recurring.values())]
        if self._nccl or not all(lane.idle for lane in lanes):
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
        for task in self._sending:
            task.cancel()

    def _known(self, call: Call, x: Tensor) -> RecurringOrder | None:
        """The recurring order that `call` belongs to, if one was agreed in an earlier step."""
        before, recurring = self._places.get((call.kind, call.part, call.group), (_shape(x), None))
        if before != _shape(x):
            dtype, numel = _shape(x)
            old_dtype, old_numel = before
            what = f"the sum {call.kind!r} {call.part} of step {call.step}"
            raise ValueError(f"{what} has {numel} elements of {dtype}, and had {old_numel} of {old_dtype}")
        return recurring

    def _ordered(self, call: Call, x: Tensor, order: Sequence[Key]) -> RecurringOrder | None:
        """Register the first occurrence of `call` in a recurring order, if one applies."""
        if not order or not self._concurrent:
            return None
        what = call.kind, call.group, tuple(order)
        if what not in self._recurring:
            self._recurring[what] = RecurringOrder(f"{call.kind} {order[0]}", order)
        self._places[call.kind, call.part, call.group] = _shape(x), self._recurring[what]
        return self._recurring[what]

    def _go(self, call: Call, error: PeerError | None) -> None:
        if error is None:
            self._due.append(call)
            self._issue()
        elif call in self._waiting:
            self._next(call).issued.set_exception(error)

    def _issue(self) -> None:
        """Queue the operations whose turn has come, as far as this peer has their tensors."""
        while self._due and (self._due[0].operation == "leave" or self._due[0] in self._waiting):
            call = self._due.popleft()
            if call.operation == "leave":
                self._part_with(call.root)
            else:
                pending = self._next(call)
                run = partial(self._run, call, pending.tensors, pending.recurring)
                pending.issued.set_result(self._lane.job(self._after_queued(run)))

    def _part_with(self, peer: Peer) -> None:
        """Stop expecting transfers that `peer` offered and never started."""
        for call in [call for call in self._waiting if peer in call.group and self._me not in call.callers]:
            self._go(call, self._order.refusal(call))
        self._lane.submit(lambda: None).add_done_callback(lambda _: self._left[peer].set_result(None))

    def _next(self, call: Call) -> Pending:
        pending = self._waiting[call].popleft()
        if not self._waiting[call]:
            del self._waiting[call]
        return pending

    # In the issuing thread.

    def _run(self, call: Call, tensors: Sequence[Tensor], recurring: RecurringOrder | None) -> None:
        if recurring is not None:
            self._loop.call_soon_threadsafe(recurring.open, self._group(call.group, recurring.name))
        try:
            for tensor in tensors:
                if tensor.numel():
                    self._move(call, tensor.detach())
        except RuntimeError as error:
            raise error.with_traceback(None) from None  # its frames would keep the engine's connections alive

    def _move(self, call: Call, tensor: Tensor) -> None:
        flat = tensor.resolve_conj().resolve_neg().contiguous()
        flat = flat.to(self._device) if self._nccl else flat  # offloaded buckets are in host memory
        work = self._start(call, flat)
        if self._nccl:  # sleep on an event, since a wait with a time limit polls
            work.wait()
            self._until_done()
        work.wait(timedelta(seconds=self._deadline))
        if call.operation == "all-reduce" and flat.data_ptr() != tensor.data_ptr():
            tensor.copy_(flat)
        self._until_done()

    def _start(self, call: Call, flat: Tensor) -> Work:
        leads = call.root == self._me
        if call.operation == "send":
            group = self._group(self.peers)
            (other,) = (self.peers.index(peer) for peer in call.group if peer != self._me)
            if leads:
                return group.send([byte_view(flat)], other, 0)
            return group.recv([byte_view(flat)], other, 0)
        group = self._group(call.group)
        if call.operation == "all-reduce":
            return group.allreduce([flat])
        options = rooted(call.operation, call.group.index(call.root))
        if call.operation == "broadcast":
            return group.broadcast([byte_view(flat)], options)
        return group.reduce([flat if leads or self._nccl else flat.clone()], options)  # Gloo overwrites its inputs

    def _group(self, peers: tuple[Peer, ...], recurring: str = "") -> Group:
        """The process group of `peers`, either the general one or that of a recurring order; connected on first use.

        In a recurring order peers wait for each other inside the engine, so its time-out exceeds `all_reduce`'s."""
        if (peers, recurring) not in self._groups:
            if self._store is None:
                raise ShoalError("the world has ended")
            store = PrefixStore("/".join(("collective", *peers, recurring)), self._store)
            rank = peers.index(self._me)
            if self._nccl:
                group = nccl_group(store, rank=rank, size=len(peers), deadline=self._deadline)
            else:
                seconds = 2 * self._deadline if recurring else min(self._deadline, _STALL_SECONDS)
                group = gloo_group(store, rank=rank, size=len(peers), host=self._host, deadline=seconds)
            self._groups[peers, recurring] = group
        return self._groups[peers, recurring]


def _shape(tensor: Tensor) -> tuple[str, int]:
    return str(tensor.dtype).removeprefix("torch."), tensor.numel()


def _retrieve(future: asyncio.Future[Any]) -> None:
    """Mark the future's error as retrieved, since its waiter may have been cancelled."""
    if not future.cancelled():
        future.exception()
