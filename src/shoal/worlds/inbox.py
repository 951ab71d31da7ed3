"""One peer's received but unconsumed messages, and its pending receives.

Both worlds use this class, so they share three guarantees: messages are FIFO per (source, tag), messages that arrived
before their sender was lost can still be received, and every wait has a deadline. It is not thread-safe and not
bounded; limiting its size (by credit or `discard`) is up to the caller.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from weakref import ref

from shoal.core.world import Members, Message, Peer, Tag
from shoal.errors import Late, PeerLost

Match = Callable[[Message], bool]
CallLater = Callable[[float, Callable[[], object]], object]


@dataclass(slots=True, weakref_slot=True, eq=False)
class _Wait:
    """A pending receive: of the tag `what` from `source`, or of the kind `what` from any peer."""

    future: asyncio.Future[Message]
    seconds: float
    source: Peer | None
    what: Tag | str
    match: Match | None = None
    timer: asyncio.TimerHandle | None = None

    @property
    def step(self) -> int:
        return self.what.step if isinstance(self.what, Tag) else 0

    def __str__(self) -> str:
        if isinstance(self.what, str):
            return f"any {self.what!r}"
        part = f" {self.what.part}" if self.what.part else ""
        return f"{self.what.kind!r}{part} of step {self.what.step} from {self.source!r}"


class Inbox:
    """Matches incoming messages with pending receives.

    Args:
        me: the receiving peer.
        members: the senders. When all of them are lost, `take_any` fails too.
        deadline: default time limit of a receive, in seconds.
        call_later: sets the timer for default deadlines; `loop.call_later` unless a simulation passes its own.
        open: an elastic run. New senders may join, so `take_any` never fails for lack of senders.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        me: Peer,
        members: Members,
        *,
        deadline: float,
        call_later: CallLater | None = None,
        open: bool = False,
    ) -> None:
        self._loop = loop
        self._deadline = deadline
        self._open = open
        self._call_later: CallLater = call_later or loop.call_later
        self._me = me
        self._members = members
        self._lost: dict[Peer, str] = {}
        self._broken: dict[Peer, str] = {}  # lost under the current members, even if connected again
        self._arrivals = 0
        self._kinds: dict[str, dict[int, Message]] = {}  # kind → arrival number → message, oldest first
        self._queues: dict[tuple[Peer, Tag], list[int]] = {}  # arrival numbers, oldest first; lists, as most hold one
        self._waits: dict[tuple[Peer | None, Tag | str], list[_Wait]] = {}  # by source and tag or kind, oldest first
        # Default deadlines expire in FIFO order. Weak references, so that a finished wait keeps no message alive.
        self._default = deque[tuple[float, ref[_Wait]]]()
        self._default_limit = 64
        self._armed = False

    def put(self, message: Message) -> None:
        """Deliver to the oldest receive for this source and tag, else to the oldest matching `take_any`, else queue."""
        key = message.source, message.tag
        waits = self._waits.get(key)
        if waits is not None:
            wait = waits.pop(0)
            if not waits:
                del self._waits[key]
            self._finish(wait, message)
            return
        for wait in list(self._waits.get((None, message.tag.kind), ())):
            try:
                fits = wait.match is None or wait.match(message)
            except Exception as error:  # an error in `match` belongs to the receiver, not to the transport
                self._forget(wait)
                self._finish(wait, error)
                continue
            if fits:
                self._forget(wait)
                self._finish(wait, message)
                return
        self._arrivals += 1
        self._kinds.setdefault(message.tag.kind, {})[self._arrivals] = message
        self._queues.setdefault(key, []).append(self._arrivals)

    async def take(self, tag: Tag, source: Peer, within: float | None = None, *, unbroken: bool = False) -> Message:
        """The next message with this tag from `source`.

        Args:
            unbroken: a source that was lost counts as gone until the members change, even if it is connected again.

        Raises:
            PeerLost: `source` is gone and no such message had arrived.
            Late: the deadline passed.
        """
        queue = self._queues.get((source, tag))
        if queue is not None:
            return self._remove(source, tag, queue[0])
        if source in self._lost:
            raise PeerLost(source, tag.step, self._lost[source])
        if unbroken and source in self._broken:
            raise PeerLost(source, tag.step, self._broken[source])
        seconds = self._deadline if within is None else within
        return await self._wait(_Wait(self._loop.create_future(), seconds, source, tag), within)

    async def take_any(self, kind: str, match: Match | None = None, within: float | None = None) -> Message:
        """The message of this kind that arrived first (among those for which `match` holds).

        Raises:
            PeerLost: all other peers are gone and no such message had arrived.
            Late: the deadline passed; names no peer.
        """
        for number, message in self._kinds.get(kind, {}).items():
            if match is None or match(message):
                return self._remove(message.source, message.tag, number)
        if (last := self._last_lost()) is not None:
            raise PeerLost(last[0], 0, last[1])
        seconds = self._deadline if within is None else within
        return await self._wait(_Wait(self._loop.create_future(), seconds, None, kind, match), within)

    def look(self, kind: str) -> list[Message]:
        """The queued messages of this kind, in order of arrival."""
        return list(self._kinds.get(kind, {}).values())

    def discard(self, kind: str, before_step: int) -> int:
        """Drop arrived messages of this kind with a step below `before_step`; returns how many."""
        old = [(n, m) for n, m in self._kinds.get(kind, {}).items() if m.tag.step < before_step]
        for number, message in old:
            self._remove(message.source, message.tag, number)
        return len(old)

    def purge(self, mark: int) -> None:
        """Drop messages that were sent under a membership other than `mark`."""
        for messages in list(self._kinds.values()):
            for number, message in list(messages.items()):
                if message.mark not in (0, mark):
                    self._remove(message.source, message.tag, number)

    def lose(self, peer: Peer, why: str) -> None:
        """`peer` is gone: fail the waits for it. Its messages that have arrived can still be taken."""
        if peer in self._lost:
            return
        self._lost[peer] = why
        self._broken[peer] = why
        self._fail(peer, peer, why)
        self._give_up()

    def regroup(self, members: Members) -> None:
        """Change the set of senders."""
        self._members = members
        self._broken.clear()
        self._give_up()

    def greet(self, peer: Peer) -> None:
        """Mark `peer` as connected, even if it was lost before."""
        self._lost.pop(peer, None)

    def lost(self, peer: Peer) -> str | None:
        """Why `peer` is gone, or None while it lives."""
        return self._lost.get(peer)

    def first_lost(self, peers: Iterable[Peer]) -> Peer | None:
        """The first of `peers` that is gone, or None if all live."""
        return next((peer for peer in peers if peer in self._lost), None) if self._lost else None

    def waiting(self) -> list[str]:
        """Describe the pending receives."""
        return [str(wait) for waits in self._waits.values() for wait in waits]

    def awaited(self) -> Peer | None:
        """The source of the newest pending receive. Older ones may be background listeners."""
        return next((source for source, _ in reversed(self._waits) if source is not None), None)

    def __len__(self) -> int:
        return sum(len(messages) for messages in self._kinds.values())

    # ------------------------------------------------------------------------------------------------- waits

    def _last_lost(self) -> tuple[Peer, str] | None:
        """The last lost peer and the reason, if all other peers are lost."""
        peers = self._members.peers
        # A fast path, since each of a thousand peers gets here on every failure.
        if self._open or not self._lost or len(self._lost) < len(peers) - 1:
            return None
        if not all(peer in self._lost for peer in peers if peer != self._me):
            return None
        return next(reversed(self._lost.items()))

    def _give_up(self) -> None:
        """Fail all `take_any` calls if no sender is left."""
        if (last := self._last_lost()) is not None:
            self._fail(None, *last)

    def _fail(self, source: Peer | None, gone: Peer, why: str) -> None:
        """Fail the receives from `source` (None: from any peer) because `gone` is lost."""
        for key in [key for key in self._waits if key[0] == source]:
            for wait in self._waits.pop(key):
                self._finish(wait, PeerLost(gone, wait.step, why))

    async def _wait(self, wait: _Wait, within: float | None) -> Message:
        self._waits.setdefault((wait.source, wait.what), []).append(wait)
        if within is None:
            self._expire_by_default(wait)
        else:
            wait.timer = self._loop.call_later(within, self._expire, wait)
        try:
            return await wait.future
        except asyncio.CancelledError:
            if wait.future.done() and not wait.future.cancelled() and wait.future.exception() is None:
                self._put_back(wait.future.result())  # handed over and cancelled at the same instant
            else:
                self._forget(wait)
            raise
        finally:
            if wait.timer is not None:
                wait.timer.cancel()

    def _finish(self, wait: _Wait, outcome: Message | Exception) -> None:
        if wait.future.done():
            if isinstance(outcome, Message):
                self.put(outcome)
        elif isinstance(outcome, Message):
            wait.future.set_result(outcome)
        else:
            wait.future.set_exception(outcome)

    def _forget(self, wait: _Wait) -> None:
        """Unregister `wait`, and delete its queue if that is empty."""
        key = wait.source, wait.what
        waits = self._waits.get(key, [])
        if wait in waits:
            waits.remove(wait)
            if not waits:
                del self._waits[key]

    def _expire(self, wait: _Wait) -> None:
        if wait.future.done():
            return
        self._forget(wait)
        self._finish(wait, Late(wait.source or "anyone", wait.step, f"no message {wait} within {wait.seconds:g} s"))

    def _expire_by_default(self, wait: _Wait) -> None:
        """One timer serves all default deadlines, so that a take costs no timer of its own."""
        if len(self._default) >= self._default_limit:
            self._default = deque(entry for entry in self._default if entry[1]() is not None)
            self._default_limit = 2 * len(self._default) + 64
        self._default.append((self._loop.time() + self._deadline, ref(wait)))
        if not self._armed:
            self._armed = True
            self._call_later(self._deadline, self._sweep)

    def _sweep(self) -> None:
        while self._default and (self._default[0][1]() is None or self._default[0][0] <= self._loop.time()):
            wait = self._default.popleft()[1]()
            if wait is not None:
                self._expire(wait)
        self._armed = bool(self._default)
        if self._armed:
            self._call_later(self._default[0][0] - self._loop.time(), self._sweep)

    # ---------------------------------------------------------------------------------------------- messages

    def _remove(self, source: Peer, tag: Tag, number: int) -> Message:
        """Take message `number` out of its queue and its kind."""
        self._queues[source, tag].remove(number)
        if not self._queues[source, tag]:
            del self._queues[source, tag]
        messages = self._kinds[tag.kind]
        message = messages.pop(number)
        if not messages:
            del self._kinds[tag.kind]
        return message

    def _put_back(self, message: Message) -> None:
        """Requeue, at the front, a message whose receive was cancelled at the instant of delivery."""
        key = (message.source, message.tag)
        kind = message.tag.kind
        if key in self._waits or (None, kind) in self._waits:
            self.put(message)
            return
        self._arrivals += 1
        self._kinds[kind] = {self._arrivals: message, **self._kinds.get(kind, {})}
        self._queues.setdefault(key, []).insert(0, self._arrivals)
