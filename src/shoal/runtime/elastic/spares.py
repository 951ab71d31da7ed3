"""Spares are members outside the plan. They are hidden from the training members, whose leader sends them progress."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, cast

from shoal.core.decisions import pack_object, unpack_object
from shoal.core.world import Message, Peer, Tag, Task, World
from shoal.errors import BadMessage, Late
from shoal.runtime.loop.reporting import Report

NOTICE = "pool-notice"
LOCAL_FIELDS = ("alone_s", "local_sent_bytes", "local_received_bytes")
"""Fields of a report that are about the member that made it."""
POLL_S = 0.5
NOTICE_S = 48 * 3600.0
"""Deadline for the next notice. It exceeds the time for which an idle leader waits for more members."""


class _Among:
    def __init__(self, world: World, peers: tuple[Peer, ...]) -> None:
        self._world = world
        self.peers = peers
        self.members = replace(world.members, peers=peers)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._world, name)


def among(world: World, peers: tuple[Peer, ...]) -> World:
    """`world` as if only `peers` were its members."""
    return cast(World, _Among(world, peers))


def without_bypassed(world: World) -> World:
    bypassed = world.members.bypassed
    return among(world, tuple(peer for peer in world.peers if peer not in bypassed)) if bypassed else world


@dataclass(frozen=True, slots=True, kw_only=True)
class Notice:
    """A `report` to show, a checkpoint to `save`, the `best` step to share, or that the epoch's `last` `step` is done
    and the run `over`."""

    report: Report | None = None
    save: int | None = None
    best: int | None = None
    step: int | None = None
    last: bool = False
    over: bool = False


class Notices:
    """From `leader` to `spares`, during the world's present epoch.

    Args:
        leader: a bypassed member does not know it, and learns it from the first notice.
        idle: no member trains, so the leader only advances the clock of `World.regroup`.
    """

    FORWARDED = ("step", "eval", "sample", "serving")

    def __init__(self, world: World, leader: Peer, spares: Sequence[Peer], *, idle: bool = False) -> None:
        self._world = world
        self._leader = leader
        self._members = world.members
        self._idle = idle
        self._spares = spares if world.me == leader else ()
        self._count = 0
        self._sends: list[Task[None]] = []

    def tell(self, **notice: Any) -> None:
        """Does nothing except at the leader."""
        world = self._world
        tag = self._next()
        self._sends = [task for task in self._sends if not task.done()]
        for spare in self._spares:
            self._sends.append(world.spawn(world.send(spare, tag, pack_object(world, notice, counted=False)), NOTICE))

    def forward(self, report: Report) -> None:
        """Tell `report`, without its fields about the leader itself."""
        self.tell(kind=report.kind, fields={k: v for k, v in report.fields.items() if k not in LOCAL_FIELDS})

    async def end(self, clock: int, step: int | None, *, over: bool) -> None:
        """The epoch has ended when `World.regroup` was given `clock`."""
        self.tell(clock=clock, step=step, over=over)
        for task in self._sends:
            await task

    async def next(self, poll: Callable[[], None]) -> Notice:
        """After the `Notice.last` one the world has its next members. `poll` is called about every `POLL_S`."""
        world = self._world
        clock = self._members.since
        if self._idle and world.me == self._leader:
            while True:
                poll()
                clock += 1
                if await world.regroup(clock) != self._members:
                    break
                await world.sleep(POLL_S)
            await self.end(clock, None, over=False)
            return Notice(last=True)
        notice = await self._receive(poll)
        try:
            kind = notice.get("kind")
            numbers = [notice.get(key) for key in ("save", "best", "step", "clock")]
            save, best, step, end = (None if number is None else int(number) for number in numbers)
            report = Report(kind=kind, fields=dict(notice["fields"])) if kind in self.FORWARDED else None
        except (LookupError, TypeError, ValueError) as error:
            raise BadMessage(self._leader, 0, f"{NOTICE}: not readable") from error
        if end is not None and not notice.get("over"):
            await world.regroup(end)
        return Notice(
            report=report, save=save, best=best, step=step, last=end is not None, over=bool(notice.get("over"))
        )

    async def _receive(self, poll: Callable[[], None]) -> dict[str, Any]:
        """The leader's next notice. Reports may be hours apart; the roster detects a leader that has failed."""
        tag = self._next()
        deadline = self._world.now() + NOTICE_S
        while True:
            poll()
            try:
                return unpack_object(self._world, await self._message(tag))
            except Late:
                if self._world.now() > deadline:
                    raise Late(self._leader, 0, f"has sent no progress for {NOTICE_S / 3600:g} hours") from None

    async def _message(self, tag: Tag) -> Message:
        if self._count > 1 or self._world.me not in self._members.bypassed:
            return await self._world.recv(tag, source=self._leader, within=POLL_S)
        message = await self._world.recv_any(NOTICE, match=lambda message: message.tag == tag, within=POLL_S)
        self._leader = message.source
        return message

    def _next(self) -> Tag:
        self._count += 1
        return Tag(NOTICE, part=(self._members.epoch, self._count))
