"""The logic that real and simulated worlds share: receiving, membership changes, replay, randomness and tasks."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Coroutine, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Literal

from torch import Generator, Tensor

from shoal.core.world import Key, Members, Message, Peer, Tag, Task
from shoal.errors import PeerLost, ShoalError
from shoal.utils.trace import Span, Trace
from shoal.worlds.inbox import Inbox, Match
from shoal.worlds.membership.roster import Roster
from shoal.worlds.seeds import generator
from shoal.worlds.task_group import TaskGroup

Take = tuple[str, Peer, int, tuple[Hashable, ...]]
"""(kind, source, step, part) of a message that `recv_any` took, or (what, "", choice, ()) of a decision."""

ROSTER = "roster"
"""The message kind of the membership protocol."""
IDLE_S = 0.005
"""Polling interval for detecting that a peer has stopped computing and only waits for others."""

Replay = Mapping[str, deque[tuple[Peer, Tag]]]
"""The recorded results of one peer's `recv_any` and `decide`, in order per kind. When they run out, both behave
normally."""


def replay_of(takes: Iterable[Take]) -> Replay:
    replay: dict[str, deque[tuple[Peer, Tag]]] = {}
    for kind, source, step, part in takes:
        replay.setdefault(kind, deque()).append((source, Tag(kind, step, part)))
    return replay


class PeerWorld(ABC):
    """The half of `shoal.core.world.World` that all worlds share."""

    def __init__(
        self, me: Peer, members: Members, inbox: Inbox, trace: Trace, tasks: TaskGroup, seed: int, replay: Replay
    ) -> None:
        self.me = me
        self.members = members
        self._loop: asyncio.AbstractEventLoop = asyncio.get_running_loop()
        self._inbox = inbox
        self._trace = trace
        self._task_group = tasks
        self._seed = seed
        self._replay = replay
        self.roster: Roster | None = None
        """The membership protocol; None in a fixed-membership run."""
        self.tolerated_s = 0.0
        """The last argument of `tolerate`."""
        self._undisturbed = 0
        self._early: list[Message] = []  # sent under a membership that this peer has not entered yet
        self._past: set[int] = set()  # marks of earlier memberships
        self._attempt: asyncio.Task[Any] | None = None
        self._lasting = False

    @abstractmethod
    def now(self) -> float: ...

    @abstractmethod
    async def sleep(self, seconds: float) -> None: ...

    @abstractmethod
    def event(self, kind: str, **fields: Any) -> None: ...

    @abstractmethod
    def _notice(self, step: int | None) -> None:
        """Hook called before a receive, with its `step` if that is known."""

    @abstractmethod
    async def _sum(self, x: Tensor, peers: Sequence[Peer], tag: Tag, nbytes: int | None, order: Sequence[Key]) -> None:
        """The implementation of `collective`."""

    @abstractmethod
    async def _planned(self, t: int) -> Members:
        """`regroup` in a fixed-membership run."""

    @abstractmethod
    def _computes(self) -> bool:
        """Whether a computation is running or queued."""

    @abstractmethod
    async def _at_rest(self) -> None:
        """Drop the queued computations and wait for the running ones."""

    @property
    def peers(self) -> tuple[Peer, ...]:
        return self.members.peers

    # --------------------------------------------------------------------------------------------- elastic runs

    @property
    def open(self) -> bool:
        return self.roster is not None

    @property
    def present(self) -> tuple[Peer, ...]:
        return self.members.peers if self.roster is None else tuple(sorted(self.roster.here))

    def depart(self) -> None:
        if self.roster is not None:
            self.roster.depart()

    @property
    def departed(self) -> tuple[Peer, ...]:
        return () if self.roster is None else tuple(sorted(self.roster.departed))

    @property
    def shut_out(self) -> Mapping[Peer, tuple[Peer, ...]]:
        return {} if self.roster is None else self.roster.shut_out

    @property
    def founder(self) -> bool:
        return self.roster is None or self.roster.founder

    def rejoin(self) -> None:
        if self.roster is not None:
            self._past.clear()  # it may be admitted under a mark that it has had before
            self.roster.rejoin()

    def renew(self) -> int | None:
        return None if self.roster is None else self.roster.renew()

    def bypass(self, peers: Sequence[Peer], voters: Sequence[Peer]) -> bool:
        return self.roster is not None and self.roster.bypass(peers, voters)

    def spent_s(self, lane: str, label: str | None = None) -> float:
        spent = self._trace.spent_s
        return sum(seconds for (own, name), seconds in spent.items() if own == lane and label in (None, name))

    def tolerate(self, silence_s: float) -> None:
        self.tolerated_s = silence_s

    def change_agreed(self) -> bool:
        return self.roster is not None and self.roster.change_agreed()

    def is_interrupted(self) -> bool:
        return self.roster is not None and self.roster.interrupted is not None

    async def regroup(self, t: int) -> Members:
        self._notice(None)
        if self.roster is None:
            members = await self._planned(t)
        elif self._attempt is None:
            members = await self.roster.stop(t)
        else:
            members = await self.roster.begin(t)
            if members is None:
                raise self._loss()
        if members is not self.members:
            self._enter(members)
        return members

    async def attempt[T](self, coro: Coroutine[Any, Any, T], *, lasting: bool = False) -> T:
        outer_tasks = self._task_group
        outer_attempt = self._attempt
        outer_lasting = self._lasting
        tasks = TaskGroup(self._loop, forgives=self._forgives)
        self._task_group = tasks
        self._lasting = lasting
        main = tasks.spawn(coro, "attempt")
        tasks.outer = outer_tasks if lasting else None
        self._attempt = main
        if self.roster is not None and self.roster.interrupted:
            self.interrupt(*self.roster.interrupted)
        try:
            await tasks.over
            return main.result()
        except PeerLost as lost:
            if main.done() and not main.cancelled() and main.exception() is None:
                return main.result()
            if self.roster is not None and outer_attempt is None:
                self.roster.missed(lost.peer, lost.why)
            raise
        finally:
            await tasks.wind_up()
            await self._at_rest()
            self._task_group = outer_tasks
            self._attempt = outer_attempt
            self._lasting = outer_lasting
            if self.roster is not None and self.roster.interrupted:
                self.interrupt(*self.roster.interrupted)

    @contextmanager
    def undisturbed(self) -> Iterator[None]:
        self._undisturbed += 1
        try:
            yield
        finally:
            self._undisturbed -= 1

    def interrupt(self, peer: Peer, why: str) -> None:
        """Abort the current attempt because `peer` has failed, as soon as no local computation is running."""
        if self._attempt is not None and not self._lasting:
            self._fade(self._task_group, PeerLost(peer, 0, why))

    def _fade(self, tasks: TaskGroup, error: PeerLost, idle: int = 0) -> None:
        if tasks.over.done() or self._task_group is not tasks:
            return
        idle = 0 if self._undisturbed or self._computes() else idle + 1
        if idle > 2:
            tasks.stop(error)
        else:
            self._loop.call_later(IDLE_S, self._fade, tasks, error, idle)

    def _forgives(self, task: asyncio.Task[Any], error: BaseException) -> bool:
        """In an elastic run, route a task's `PeerLost` through `interrupt`. Its awaiters get it at once."""
        if self.roster is None or task is self._attempt or not isinstance(error, PeerLost):
            return False
        self.interrupt(error.peer, error.why)
        return True

    def _loss(self) -> PeerLost:
        assert self.roster is not None
        peer, why = self.roster.interrupted or (self.me, "does not take part")
        return PeerLost(peer, 0, why)

    def _enter(self, members: Members) -> None:
        """Switch to a new membership. Messages of an aborted attempt are never delivered afterwards."""
        before = self.members
        self.members = members
        self._inbox.regroup(members)
        if members.mark != before.mark:
            self._past.add(before.mark)
            self._inbox.purge(members.mark)
            early = self._early
            self._early = []
            for message in early:
                if message.mark == members.mark:
                    self._inbox.put(message)

    def _mark(self, to: Peer) -> int:
        """The membership mark for a message to `to`."""
        return self.members.mark if to in self.members.peers else 0

    def receive(self, message: Message) -> None:
        """Route an arriving message to the roster or the inbox, or hold it for a later membership."""
        if self.roster is not None and message.tag.kind == ROSTER:
            (text,) = message.tag.part
            self.roster.take(message.source, str(text))
        elif message.mark in (0, self.members.mark):
            self._inbox.put(message)
        elif message.mark not in self._past:
            self._early.append(message)

    # ------------------------------------------------------------------------------------------------- messages

    async def recv(self, tag: Tag, *, source: Peer, within: float | None = None) -> Message:
        self._notice(tag.step)
        since = self.now()
        # no interruption would end an undisturbed wait for a member that has gone on without this peer
        unbroken = bool(self._undisturbed) and source in self.members.peers
        message = await self._inbox.take(tag, source, within, unbroken=unbroken)
        self._waited(since, message)
        return message

    async def recv_any(self, kind: str, *, match: Match | None = None, within: float | None = None) -> Message:
        self._notice(None)
        since = self.now()
        replay = self._replay.get(kind)
        if replay:
            source, tag = replay.popleft()
            message = await self._inbox.take(tag, source, within)
            if match is not None and not match(message):
                raise ShoalError(
                    f"the replay diverged from the recorded run: {self.me!r} would not have taken {source!r}'s {tag}"
                )
        else:
            message = await self._inbox.take_any(kind, match, within)
        self._waited(since, message)
        tag = message.tag
        self.event("take", message_kind=kind, source=message.source, step=tag.step, part=tag.part)
        return message

    def inbox(self, kind: str) -> Sequence[Message]:
        return self._inbox.look(kind)

    def decide(self, what: str, choice: int) -> int:
        replay = self._replay.get(what)
        choice = replay.popleft()[1].step if replay else choice
        self.event("decision", what=what, choice=choice)
        return choice

    def discard(self, kind: str, *, before_step: int) -> int:
        return self._inbox.discard(kind, before_step)

    async def collective(
        self,
        op: Literal["sum"],
        x: Tensor,
        peers: Sequence[Peer],
        tag: Tag,
        *,
        nbytes: int | None = None,
        order: Sequence[Key] = (),
    ) -> None:
        if op != "sum":
            raise ValueError(f"no collective {op!r}; there is 'sum'")
        await self._sum(x, peers, tag, nbytes, order)

    def spawn[T](self, coro: Coroutine[Any, Any, T], name: str) -> asyncio.Task[T]:
        return self._task_group.spawn(coro, name)

    async def wait(self, task: Task[Any], *, within: float) -> bool:
        if within > 0:
            timer = self.spawn(self.sleep(within), "wait")
            try:
                await asyncio.wait([asyncio.ensure_future(task), timer], return_when=asyncio.FIRST_COMPLETED)
            finally:
                timer.cancel()
        return task.done()

    def rng(self, *key: Hashable) -> Generator:
        return generator(self._seed, *key)

    def _waited(self, since: float, message: Message) -> None:
        now = self.now()
        if now > since:
            args = {"from": message.source, **message.tag.span_arguments}
            self._trace.span(Span(self.me, "wait", message.tag.kind, since, now, args))
