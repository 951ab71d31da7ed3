"""Members that take no steps are hidden from those that do, whose leader sends them notices of the progress."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from shoal.core.decisions import pack_object, unpack_object
from shoal.core.world import Message, Peer, Tag, Task, World
from shoal.errors import BadMessage, Late, PeerLost
from shoal.runtime.loop.reporting import Kind, Report
from shoal.utils.step_timer import StepTimer

NOTICE = "notice"
LOCAL_FIELDS = ("alone_s", "local_sent_bytes", "local_received_bytes")
"""Fields of a report that are about the member that made it."""
POLL_S = 0.5
NOTICE_S = 48 * 3600.0
"""Deadline for the next notice. It exceeds the time for which the leader waits for more members."""
SHOWN: tuple[Kind, ...] = ("step", "eval", "sample", "serving")
"""The kinds of report that a notice may carry."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaderNotice:
    """A message from the leader to the members without steps. It has a `report` to show, a checkpoint to `save`, the
    `best` step to share, or the `step` and `clock` at which the epoch has ended, perhaps because the run is `over`.
    A host that `ends` the run tells the members that its last meeting has bypassed."""

    report: Report | None = None
    save: int | None = None
    best: int | None = None
    step: int | None = None
    clock: int | None = None
    over: bool = False
    ends: bool = False


class Notices:
    """Sends notices at the leader, and receives them at a follower, over all epochs."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.begin(world.me, ())

    def begin(self, leader: Peer, followers: Sequence[Peer]) -> None:
        """Start the notices of the world's current epoch. A bypassed member learns its true `leader` from the first
        one."""
        self._leader = leader
        self._members = self._world.members
        self._followers = followers if self._world.me == leader else ()
        self._count = 0
        self._sends: list[Task[None]] = []
        self._timer = StepTimer()
        """A follower cannot time the steps itself, because notices queue behind a transfer and arrive together."""

    def tell(self, **notice: Any) -> None:
        """Send a notice to the followers in the background. Only the leader sends anything."""
        world = self._world
        tag = self._next_tag()
        self._sends = [task for task in self._sends if not task.done()]
        if self._followers:
            body = pack_object(world, notice, counted=False)
            self._sends += [world.spawn(world.send(peer, tag, body), NOTICE) for peer in self._followers]

    def forward(self, report: Report, steps: int) -> None:
        """Send `report` to the followers, without its fields about the leader itself. `steps` is the run's length."""
        fields = {key: value for key, value in report.fields.items() if key not in LOCAL_FIELDS}
        if report.kind == "step":
            self._timer.add(fields["step"], self._world.now())
            fields["left_s"] = self._timer.left_s(fields["step"], steps)
        self.tell(kind=report.kind, fields=fields)

    @property
    def leader(self) -> Peer:
        return self._leader

    async def end(self, clock: int, step: int, *, over: bool) -> None:
        """Tell the followers that the epoch has ended at `clock`, and wait until all notices are sent."""
        self.tell(clock=clock, step=step, over=over)
        await self._flush()

    async def end_run(self, host: Peer) -> None:
        """As the `host` that has ended the run, tell the bypassed members, which were not at its meeting."""
        self.begin(host, self._world.members.bypassed)
        self.tell(ends=True)
        await self._flush()

    async def _flush(self) -> None:
        for task in self._sends:
            await task

    async def next(self, poll: Callable[[], None]) -> LeaderNotice:
        """Wait for the leader's next notice, and call `poll` about every `POLL_S` meanwhile."""
        notice = await self._receive(poll)
        try:
            kind = notice.get("kind")
            numbers = [notice.get(key) for key in ("save", "best", "step", "clock")]
            save, best, step, end = (None if number is None else int(number) for number in numbers)
            report = Report.unchecked(kind, notice["fields"]) if kind in SHOWN else None
        except (LookupError, TypeError, ValueError) as error:
            raise BadMessage(self._leader, 0, f"{NOTICE}: not readable") from error
        over = bool(notice.get("over"))
        ends = bool(notice.get("ends"))
        return LeaderNotice(report=report, save=save, best=best, step=step, clock=end, over=over, ends=ends)

    async def _receive(self, poll: Callable[[], None]) -> dict[str, Any]:
        """The leader's next notice. Reports may be hours apart; the roster detects a leader that has failed."""
        tag = self._next_tag()
        deadline = self._world.now() + NOTICE_S
        while True:
            poll()
            try:
                return unpack_object(self._world, await self._message(tag))
            except Late:
                if self._world.now() > deadline:
                    raise Late(self._leader, 0, f"has sent no progress for {NOTICE_S / 3600:g} hours") from None

    async def _message(self, tag: Tag) -> Message:
        world = self._world
        bypassed = self._members.bypassed
        if self._count > 1 or world.me not in bypassed:
            return await world.recv(tag, source=self._leader, within=POLL_S)
        senders = {*self._members.peers} - {*bypassed}
        try:
            message = await world.recv_any(NOTICE, match=lambda message: message.tag == tag, within=POLL_S)
        except Late:
            if senders.isdisjoint(world.present):
                raise PeerLost(min(senders), 0, "has left without a notice") from None
            raise
        self._leader = message.source
        return message

    def _next_tag(self) -> Tag:
        self._count += 1
        return Tag(NOTICE, part=(self._members.epoch, self._count))
