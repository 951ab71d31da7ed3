"""The real world: one peer per process, connected to the others by `shoal.transport.peering.Links`.

All protocol code runs on one event loop. `ProcessWorld` hands computations to `Lanes`, failure detection to `Peers`,
torch.distributed to `Backend` and, in an elastic run, the membership to a `Roster`; otherwise a peer's failure ends the
run. Either way a peer runs its program, announces its exit, and leaves no thread, socket or port behind.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Hashable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from time import monotonic
from typing import Any

import torch
from torch import Tensor

from shoal.core.world import Key, Link, Members, Message, Payload, Peer, Tag, Work
from shoal.devices.gpu import Gpu
from shoal.errors import PeerLost
from shoal.transport import Frame, Meeting
from shoal.transport.peering import Links
from shoal.transport.staging import Staging
from shoal.utils.trace import Event, Span, Trace
from shoal.worlds.fast_links import Site
from shoal.worlds.inbox import Inbox
from shoal.worlds.membership.ballot import first_members
from shoal.worlds.membership.roster import Roster
from shoal.worlds.mesh import HostLinks, Mesh
from shoal.worlds.pacing import Pacer
from shoal.worlds.peer import ROSTER, PeerWorld
from shoal.worlds.process_backend import Backend
from shoal.worlds.process_lanes import Lanes
from shoal.worlds.process_peers import Peers
from shoal.worlds.ring import position, ring_all_reduce
from shoal.worlds.settings import WorldSettings
from shoal.worlds.task_group import TaskGroup

type Program[T] = Callable[["ProcessWorld"], Coroutine[Any, Any, T]]

EXCLUDED = "excluded"
LOSS_GRACE = 0.25
"""Seconds that a program gets to end by itself after a peer has failed, before it is cancelled. Receives from that peer
fail at once, with their own step; this covers a program that is computing or waiting for something else."""
COMPUTE_GRACE = 1.0
"""Seconds that a computation gets to stop (at its next mark) when the world has failed."""
FAILURE_GRACE = 1.0
"""Seconds allowed for reporting this peer's failure to the others."""


class ProcessWorld(PeerWorld):
    """Implements `shoal.core.world.World` for one process. `shoal.worlds.process` makes and runs one.

    Args:
        links: not yet started.
        first: the initial members; empty when joining a run in progress.
        site: where this peer may use fast links; None, on all peers alike, for nowhere.
        founder: as for `Roster`.
        launch: as for `first_members`.
        gpu: the device if it is a GPU; the calling thread must have entered it.
        trace: receives the event log, and spans for the lanes, ``"send"`` and ``"wait"``.
        predicted: the predicted link to each peer.
        seconds: the minimum duration of a computation (see `Pacer`); None runs at full speed.

    Attributes:
        engine_bytes: the part of `sent_bytes` that went through torch.distributed.
    """

    numeric = True

    def __init__(
        self,
        links: Links,
        settings: WorldSettings,
        first: Sequence[Peer],
        *,
        elastic: bool,
        site: Site | None = None,
        founder: bool = False,
        launch: str = "",
        device: torch.device,
        gpu: Gpu | None,
        trace: Trace,
        predicted: Mapping[Peer, Link],
        seconds: Callable[[Work], float] | None = None,
    ) -> None:
        loop = asyncio.get_running_loop()
        members = first_members(first, launch) if elastic and first else Members(0, tuple(first) or (links.me,))
        inbox = Inbox(loop, links.me, members, deadline=settings.wait_deadline, open=elastic)
        self._all = TaskGroup(loop)
        super().__init__(links.me, members, inbox, trace, self._all, settings.seed, {})
        self.device = device
        self.gpu = gpu
        self.sent_bytes = 0
        self.received_bytes = 0
        self.engine_bytes = 0
        self._links = links
        self._predicted = predicted
        self._settings = settings
        self._zero = monotonic()
        self._step = 0
        self._step_reported = False
        self._pacer = None if seconds is None else Pacer(seconds)
        self._lanes = Lanes(
            device, gpu, seed=settings.seed, threads=settings.threads, on_span=self._computed, pacer=self._pacer
        )
        self._staging = None if gpu is None else Staging(gpu)
        self._meeting = links.meeting if isinstance(links, Mesh) else None
        self._host = links.local.meeting if isinstance(links, HostLinks) else None
        self._siblings = () if self._host is None else [peer for peer in self._host.peers if peer != self.me]
        self._others = Peers(
            self.me,
            lambda: self.present,
            links,
            deadline=settings.peer_deadline,
            tolerated=lambda: self.tolerated_s,
            on_gone=self._gone,
            elastic=elastic,
            siblings=self._siblings,
            private=settings.private,
        )
        self._backend = Backend(
            self.me,
            settings,
            self._lanes,
            device=device,
            gpu=gpu,
            site=site,
            elastic=elastic,
            send_control=self._others.send_control,
            deliver=lambda message: self._after_arrivals(partial(self.receive, message)),
            fail=self._all.stop,
        )
        self._addresses: dict[Peer, str] = {}
        self._tasks: set[asyncio.Task[None]] = set()  # background sends
        self._watch: asyncio.Task[None] | None = None
        self._culprit: Peer | None = None  # the peer whose failure ends this run
        self._ending: asyncio.TimerHandle | None = None
        self._closed = False
        self._failed: asyncio.Future[None] = self._loop.create_future()  # done once there is a culprit
        if elastic:
            self.roster = Roster(
                self._loop,
                self.me,
                members if first else None,
                send=lambda to, text: self._send_in_background(to, Frame(Tag(ROSTER, 0, (text,)))),
                on_broken=self.interrupt,
                patience=settings.wait_deadline,
                welcome=settings.start_deadline,
                address=lambda: links.address,
                on_address=self.seek,
                siblings=self._siblings,
                founder=founder,
            )
            self.roster.here.update(first)

    # ------------------------------------------------------------------------------------------ time and status

    def now(self) -> float:
        return monotonic() - self._zero

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(max(0.0, seconds))

    @property
    def paths(self) -> str:
        """As `Backend.paths`."""
        return self._backend.paths

    @property
    def can_abandon_transfers(self) -> bool:
        """Only a change of membership gives up the incomplete operations of torch.distributed."""
        return self.open or not self._backend.is_used

    def link(self, to: Peer) -> Link:
        """The predicted link, or else an infinitely fast one, with the measured latency if there is one."""
        known = self._predicted.get(to, Link(0.0, float("inf")))
        round_trip = self._links.way(to).round_trip_s if to != self.me and to in self.present else None
        return known if round_trip is None else replace(known, latency_s=round_trip / 2)

    def activity(self) -> dict[str, Any]:
        """For this peer's status: whether it is a ``newcomer``, and what it is ``computing`` or whom it ``awaits``."""
        activity: dict[str, Any] = {}
        if self.roster is not None and self.roster.members is None:
            activity["newcomer"] = True
        if labels := list(self._lanes.running.values()):
            activity["computing"] = labels[0]
        elif (peer := self._inbox.awaited()) is not None:
            activity["awaits"] = peer
        return activity

    def event(self, kind: str, **fields: Any) -> None:
        self._trace.event(Event(self.me, kind, self.now(), fields))
        if kind == "step" and isinstance(fields.get("step"), int):
            if self._pacer is not None and self._step_reported:
                self._pacer.end_step()
            elif self._pacer is not None:
                self._pacer.reset()
            self._step = fields["step"]
            self._step_reported = True

    def _notice(self, step: int | None) -> None:
        """Track the step for error messages: the last reported step or, before any report, that of the last message."""
        if step is not None and not self._step_reported:
            self._step = step

    # --------------------------------------------------------------------------------------------- computations

    def _computes(self) -> bool:
        return self._lanes.busy

    async def _at_rest(self) -> None:
        """Nothing to do: a cancelled task has already waited for its computation."""

    async def run[T](self, fn: Callable[[], T], work: Work, *, timing: T | None = None) -> T:
        """As `World.run`; `timing` is not used. Cancelling waits for the end of a computation that has begun."""
        return await self._lanes.run(fn, work)

    def reach(self, fn: Callable[[Callable[[Hashable], None]], Any], work: Work) -> AsyncIterator[Hashable]:
        return self._lanes.reach(fn, work)

    def beside[T](self, fn: Callable[[], T], work: Work) -> Callable[[], T]:
        return self._lanes.beside(fn, work)

    def waiter(self, task: Any) -> Callable[[], None]:
        return self._lanes.waiter(task)

    def _computed(self, lane: str, label: str, start: float, stop: float) -> None:
        self._trace.span(Span(self.me, lane, label, start - self._zero, stop - self._zero))

    # -------------------------------------------------------------------------------------------------- sending

    async def send(self, to: Peer, tag: Tag, body: Payload, *, priority: int = 0) -> None:
        """As `World.send`. A higher `priority` overtakes queued messages to the same peer.

        Bounded by the peer deadline: a live peer reads what is sent to it, and a silent one is declared failed.
        """
        if to == self.me or not (self.open or to in self.peers):
            raise ValueError(f"{self.me!r} cannot send to {to!r}: peers of this run are {', '.join(self.peers)}")
        if (why := self._inbox.lost(to)) is not None or to not in self.present:
            raise PeerLost(to, tag.step, why or "is not connected")
        self._notice(tag.step)
        start = self.now()
        frame = Frame(tag, body, mark=self._mark(to))
        self.sent_bytes += body.nbytes
        try:
            if self.open:
                await self._hand_over_or_abandon(to, frame, priority)
            else:
                await self._hand_over(to, frame, priority)
        except PeerLost:
            if self._culprit not in (None, to):
                await asyncio.sleep(2 * LOSS_GRACE)  # `to` stopped because of the culprit; let that error win
            raise
        args = {"to": to, "bytes": body.nbytes, **tag.span_arguments}
        self._trace.span(Span(self.me, "send", tag.kind, start, self.now(), args))

    async def _hand_over_or_abandon(self, to: Peer, frame: Frame, priority: int) -> None:
        """After a failure, do not wait for a partly sent frame: the receiver drops it by its outdated mark."""
        task = self._loop.create_task(self._hand_over(to, frame, priority), name=f"send to {to}")
        try:
            await asyncio.shield(task)
        except asyncio.CancelledError:
            self._keep(task).cancel()
            if self.roster is not None and self.roster.interrupted is None:
                await asyncio.wait([task])
            raise

    async def _hand_over(self, to: Peer, frame: Frame, priority: int) -> None:
        """Returns when the frame's tensors may be written again."""
        transfers = self._backend.fast_link(to)
        if transfers is None:
            await self._send_over_links(to, frame, priority)
        elif transfers.carries(frame.body):
            self.engine_bytes += frame.body.nbytes
            await transfers.send(to, frame)
        else:  # an offer leaves in a task of its own, so this must too, or it would overtake
            await self._loop.create_task(self._send_over_links(to, frame, priority), name=f"send to {to}")

    async def _send_over_links(self, to: Peer, frame: Frame, priority: int) -> None:
        if self._staging is None:
            await self._links.send(to, frame, priority=priority)
            return
        async with self._staging.in_host(to, frame.body.tensors, priority) as tensors:
            await self._links.send(to, replace(frame, body=replace(frame.body, tensors=tensors)), priority=priority)

    def _send_in_background(self, to: Peer, frame: Frame) -> None:
        self._keep(self._loop.create_task(self._others.send_control(to, frame), name=f"note to {to}"))

    def _keep(self, task: asyncio.Task[None]) -> asyncio.Task[None]:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: task.cancelled() or task.exception())  # ignore errors
        return task

    async def _sum(self, x: Tensor, peers: Sequence[Peer], tag: Tag, nbytes: int | None, order: Sequence[Key]) -> None:
        """All-reduce over the ring, or through Gloo or NCCL in an order that all peers share."""
        position(peers, self.me)
        self._notice(tag.step)
        if not self._backend.reduces(peers):
            await ring_all_reduce(self, x, peers, tag, nbytes=nbytes)
            return
        start = self.now()
        await self._backend.all_reduce(x, peers, tag, order, mark=self.members.mark)
        share = 2 * x.numel() * x.element_size() * (len(peers) - 1) // len(peers)  # what an all-reduce moves at least
        self.sent_bytes += share
        self.received_bytes += share
        self.engine_bytes += share
        args = {"bytes": share, **tag.span_arguments, "ring": len(peers)}
        self._trace.span(Span(self.me, "send", tag.kind, start, self.now(), args))

    # ------------------------------------------------------------------------------------------------ receiving

    def _arrived(self, peer: Peer, frame: Frame) -> None:
        if self._inbox.lost(peer) is not None:
            return  # it was declared failed
        try:
            if frame.purpose == "message":
                self.received_bytes += frame.body.nbytes
                self._deliver(Message(peer, frame.tag, frame.body, frame.mark))
            elif frame.purpose in ("offer", "ready", "go"):
                self.received_bytes += self._backend.take(peer, frame)
            elif frame.purpose == "abort" and frame.tag.kind == EXCLUDED and self._meeting is not None:
                self._all.stop(PeerLost(self.me, self._step, f"was given up by {peer!r}: {frame.tag.part[0]}"))
            else:
                if frame.purpose in ("bye", "abort"):
                    self._addresses.pop(peer, None)  # if it rejoins, it dials
                self._others.take(peer, frame)
        except (LookupError, TypeError, ValueError) as error:
            what = frame.tag.kind if frame.purpose == "message" else frame.purpose
            self._others.gone(peer, f"sent a malformed {what!r}: {error!r}"[:500])

    def _deliver(self, message: Message) -> None:
        """Deliver a message from the links, after those that its sender has offered on a fast link."""
        if (transfers := self._backend.fast_link(message.source)) is None:
            self._receive_on_device(message)
        else:
            transfers.in_order(message.source, partial(self._receive_on_device, message))

    def _receive_on_device(self, message: Message) -> None:
        if self._staging is None:
            self.receive(message)
            return
        body = message.body
        copying = self._staging.to_device(body.tensors)

        def put(done: asyncio.Future[tuple[Tensor, ...]]) -> None:
            if done.cancelled():
                return
            if (error := done.exception()) is not None:
                self._task_group.stop(error if isinstance(error, Exception) else RuntimeError(repr(error)))
                return
            self.receive(replace(message, body=replace(body, tensors=done.result())))

        copying.add_done_callback(put)

    def _after_arrivals(self, then: Callable[[], None]) -> None:
        """Call `then` once the messages that have arrived so far are on the device."""
        if self._staging is None:
            then()
        else:
            self._staging.to_device(()).add_done_callback(lambda _: then())

    # ----------------------------------------------------------------------------------------------- membership

    async def _planned(self, t: int) -> Members:
        return self.members

    def _enter(self, members: Members) -> None:
        super()._enter(members)
        self._backend.expire(self._past)

    def seek(self, peer: Peer, address: str) -> None:
        """Dial `peer` at `address`, and again if its connection fails."""
        self._addresses[peer] = address
        self._links.seek(peer, address)

    def _met(self, peer: Peer) -> None:
        assert self.roster is not None
        self._others.back(peer)
        self._inbox.greet(peer)
        self.event("met", peer=peer)
        self.roster.met(peer)

    def _gone(self, peer: Peer, why: str, failed: bool) -> None:
        """Fail the waits for `peer`, after its earlier messages have been delivered. If it has failed, so does this
        peer, unless the run is elastic and has started, and `peer` is not a sibling."""
        lose = partial(self._after_arrivals, partial(self._inbox.lose, peer, why))
        if not failed and (transfers := self._backend.fast_link(peer)) is not None:
            transfers.when_drained(peer, lose)
        else:
            lose()
        if failed or self.open:
            self.event("peer-lost" if failed else "peer-ended", peer=peer, step=self._step, why=why)
        started = self._watch is not None or self._meeting is None
        if self.roster is not None and started and not (failed and peer in self._siblings):
            self._links.forget(peer)
            if failed and self._meeting is not None:  # it cannot return, and must not train on alone
                self._send_in_background(peer, Frame(Tag(EXCLUDED, self._step, (why[:500],)), purpose="abort"))
            elif failed and peer in self._addresses:
                self._links.seek(peer, self._addresses[peer])
            if failed:
                self.roster.lost(peer, why)
            else:
                self.roster.ended(peer, why)
        elif failed and self._culprit is None:
            self._culprit = peer
            self._failed.set_result(None)
            self._ending = self._loop.call_later(LOSS_GRACE, self._all.stop, PeerLost(peer, self._step, why))

    # ----------------------------------------------------------------------------------------------- life cycle

    async def live[T](self, program: Program[T], known: Mapping[Peer, str]) -> T:
        """Connect, run the program and the tasks that it spawns, then report its exit or failure to the peers.

        Args:
            known: member → address, when joining a run in progress.

        Raises:
            PeerLost: a peer of the rendezvous is missing, refused, or was lost before all were connected.
        """
        try:
            if self._host is not None:  # first, since other members expect heartbeats once they are connected
                await self._begin_together(self._host)
            await self._links.start(on_frame=self._arrived, on_lost=self._others.gone, on_met=self._met)
            for peer, address in known.items():
                self.seek(peer, address)
            if self._meeting is not None:
                await self._begin_together(self._meeting)
            self._watch = self._loop.create_task(self._others.watch(), name="watch")
            return await self._run_program(program)
        finally:
            await self.close(0.0)

    async def _begin_together(self, meeting: Meeting) -> None:
        """Wait until all peers are connected to each other, and set the clock to 0."""

        async def get_ready() -> None:
            await self._backend.connect(meeting)
            await meeting.exchange("connected", "")

        ready = self._loop.create_task(get_ready(), name="get ready")
        await asyncio.wait({ready, self._all.over}, return_when=asyncio.FIRST_COMPLETED)
        if not ready.done():
            ready.cancel()
            await asyncio.wait([ready])
            self._all.over.result()
        ready.result()
        self._zero = monotonic()

    async def _run_program[T](self, program: Program[T]) -> T:
        main = self._all.spawn(program(self), "main")
        try:
            await self._all.over
            result = main.result()
            await self._backend.leave(self._failed)
        except BaseException as error:
            winding_up = self._loop.create_task(self._all.wind_up(), name="wind up")
            await self._leave(self._others.say_failure(error, self._step), FAILURE_GRACE)
            await winding_up
            raise
        await self._leave(self._others.say_goodbye(), self._settings.peer_deadline)
        return result

    async def _leave(self, final_frames: Coroutine[Any, Any, None], grace: float) -> None:
        """Leave the membership, stop dialling, send the final frames and close."""
        if self.roster is not None:
            self.roster.close()
        for peer in self._addresses.keys() - {*self.present}:
            self._links.forget(peer)
        self._addresses.clear()
        with suppress(TimeoutError):  # a peer that does not read them sees the connection close
            async with asyncio.timeout(grace):
                await final_frames
        await self.close(grace)

    async def close(self, grace: float) -> None:
        """Release all resources of this world. Sent frames get `grace` seconds to arrive."""
        if self._closed:
            return
        self._closed = True
        if self._ending is not None:
            self._ending.cancel()
        if self._pacer is not None:
            self.event("pace", asked_s=self._pacer.of_steps.asked_s, debt_s=self._pacer.of_steps.debt_s)
        if self._all.over.done():
            self._all.over.exception()  # mark it as retrieved
        if self._watch is not None:
            self._watch.cancel()
            await asyncio.wait([self._watch])
        await self._links.close(grace)
        for task in self._tasks:
            task.cancel()
        if self._backend.transfers is not None:
            self.event("fast-links", peers=sorted(self._backend.transfers.peers), sent_bytes=self.engine_bytes)
        self._backend.close(COMPUTE_GRACE)
        if self._staging is not None:
            self._staging.close(COMPUTE_GRACE)
        self._lanes.close(COMPUTE_GRACE)
