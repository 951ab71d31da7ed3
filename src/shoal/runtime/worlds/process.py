"""The real world: one peer per process, connected to the others by `shoal.transport.peering.Links`.

Peers either start together at a rendezvous (`run_process`) or join one by one (`run_open`). In an elastic run a
`Roster` agrees on the membership; otherwise a peer's failure ends the run. Either way a peer runs its program,
announces its exit, and leaves no thread, socket or port behind.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import closing, nullcontext, suppress
from dataclasses import replace
from time import monotonic
from typing import Any, TypeVar, Unpack

import torch

from shoal.core.world import Link, Members, Message, Payload, Peer, Tag, Work
from shoal.errors import PeerLost, UserError
from shoal.runtime.worlds.fast_links import Site
from shoal.runtime.worlds.host_links import HostLinks
from shoal.runtime.worlds.membership.ballot import first_members
from shoal.runtime.worlds.membership.roster import Roster
from shoal.runtime.worlds.mesh import Mesh
from shoal.runtime.worlds.peer import ROSTER
from shoal.runtime.worlds.process_backend import BackendWorld
from shoal.runtime.worlds.process_peers import Peers
from shoal.runtime.worlds.rendezvous import Coordinator, from_environment, meet
from shoal.runtime.worlds.settings import WorldKeywords, WorldSettings
from shoal.transport import Frame, Meeting
from shoal.transport.peering import Links
from shoal.transport.streams import Streams
from shoal.utils import registry
from shoal.utils.devices import kinds
from shoal.utils.gpu import gpu_of, has_streams
from shoal.utils.schema import one_of
from shoal.utils.trace import Span, Trace

T = TypeVar("T")
Program = Callable[["ProcessWorld"], Coroutine[Any, Any, T]]

EXCLUDED = "excluded"
LOSS_GRACE = 0.25
"""Seconds that a program gets to end by itself after a peer has failed, before it is cancelled. Receives from that peer
fail at once, with their own step; this covers a program that is computing or waiting for something else."""
COMPUTE_GRACE = 1.0
"""Seconds that a computation gets to stop (at its next mark) when the world has failed."""
FAILURE_GRACE = 1.0
"""Seconds allowed for reporting this peer's failure to the others."""


class ProcessWorld(BackendWorld):
    """Implements `shoal.core.world.World` for one process.

    Args:
        links: not yet started.
        first: the initial members; empty when joining a run in progress.
        site: where this peer may use fast links; None, on all peers alike, for nowhere.
        founder: as for `Roster`.
        more: passed to `MachineWorld`.
    """

    def __init__(
        self,
        links: Links,
        settings: WorldSettings,
        first: Sequence[Peer],
        *,
        elastic: bool,
        site: Site | None = None,
        founder: bool = False,
        **more: Any,
    ) -> None:
        members = first_members(first) if elastic and first else Members(0, tuple(first) or (links.me,))
        super().__init__(links.me, members, links, settings, open=elastic, **more)
        self._meeting = links.meeting if isinstance(links, Mesh) else None
        self._host, self._site = links.local.meeting if isinstance(links, HostLinks) else None, site
        self._siblings = () if self._host is None else [peer for peer in self._host.peers if peer != self.me]
        self._others = Peers(
            self.me,
            lambda: self.present,
            links,
            deadline=settings.peer_deadline,
            on_gone=self._gone,
            elastic=elastic,
            siblings=self._siblings,
            private=settings.private,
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
                tell=lambda to, text: self._tell(to, Frame(Tag(ROSTER, 0, (text,)))),
                on_broken=self.interrupt,
                patience=settings.wait_deadline,
                welcome=settings.start_deadline,
                address=lambda: links.address,
                on_address=self.seek,
                siblings=self._siblings,
                founder=founder,
            )
            self.roster.here.update(first)

    # ---------------------------------------------------------------------------------------------- messages

    async def send(self, to: Peer, tag: Tag, body: Payload, *, priority: int = 0) -> None:
        """As `World.send`. A higher `priority` overtakes queued messages to the same peer.

        Bounded by the peer deadline: a live peer reads what is sent to it, and a silent one is declared failed.
        """
        if to == self.me or not (self.open or to in self.peers):
            raise ValueError(f"{self.me!r} cannot send to {to!r}: peers of this run are {', '.join(self.peers)}")
        if (why := self._inbox.lost(to)) is not None or to not in self.present:
            raise PeerLost(to, tag.step, why or "is not connected")
        self._notice(tag.step)
        start, frame = self.now(), Frame(tag, body, mark=self._mark(to))
        self.sent_bytes += body.nbytes
        try:
            await (self._hand_over_or_abandon if self.open else self._hand_over)(to, frame, priority)
        except PeerLost:
            if self._culprit not in (None, to):
                await asyncio.sleep(2 * LOSS_GRACE)  # `to` stopped because of the culprit; let that error win
            raise
        args = {"to": to, "bytes": body.nbytes, **tag.told}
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

    def _tell(self, to: Peer, frame: Frame) -> None:
        self._keep(self._loop.create_task(self._others.tell(to, frame), name=f"note to {to}"))

    def _keep(self, task: asyncio.Task[None]) -> asyncio.Task[None]:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: task.cancelled() or task.exception())  # ignore errors
        return task

    def _arrived(self, peer: Peer, frame: Frame) -> None:
        if self._inbox.lost(peer) is not None:
            return  # it was declared failed
        try:
            if frame.purpose == "message":
                self.received_bytes += frame.body.nbytes
                self._deliver(Message(peer, frame.tag, frame.body, frame.mark))
            elif frame.purpose in ("offer", "ready", "go"):
                self._take_engine_frame(peer, frame)
            elif frame.purpose == "abort" and frame.tag.kind == EXCLUDED and self._meeting is not None:
                self._all.stop(PeerLost(self.me, self._step, f"was given up by {peer!r}: {frame.tag.part[0]}"))
            else:
                if frame.purpose in ("bye", "abort"):
                    self._addresses.pop(peer, None)  # if it rejoins, it dials
                self._others.take(peer, frame)
        except (LookupError, TypeError, ValueError) as error:
            what = frame.tag.kind if frame.purpose == "message" else frame.purpose
            self._others.gone(peer, f"sent a malformed {what!r}: {error!r}"[:500])

    # --------------------------------------------------------------------------------------------- membership

    async def _planned(self, t: int) -> Members:
        return self.members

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
        """Fail the waits for `peer`. If it has failed, so does this peer, unless the run is elastic and has started,
        and `peer` is not a sibling."""
        (self._lose if failed else self._lose_finished)(peer, why)
        if failed or self.open:
            self.event("peer-lost" if failed else "peer-ended", peer=peer, step=self._step, why=why)
        started = self._watch is not None or self._meeting is None
        if self.roster is not None and started and not (failed and peer in self._siblings):
            self._links.forget(peer)
            if failed and self._meeting is not None:  # it cannot return, and must not train on alone
                self._tell(peer, Frame(Tag(EXCLUDED, self._step, (why[:500],)), purpose="abort"))
            elif failed and peer in self._addresses:
                self._links.seek(peer, self._addresses[peer])
            (self.roster.lost if failed else self.roster.ended)(peer, why)
        elif failed and self._culprit is None:
            self._culprit = peer
            self._failed.set_result(None)
            self._ending = self._loop.call_later(LOSS_GRACE, self._all.stop, PeerLost(peer, self._step, why))

    # ---------------------------------------------------------------------------------------------- life cycle

    async def live(self, program: Program[T], known: Mapping[Peer, str]) -> T:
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
            return await self._play(program)
        finally:
            await self.close(0.0)

    async def _begin_together(self, meeting: Meeting) -> None:
        """Wait until all peers are connected to each other, and set the clock to 0."""

        async def get_ready() -> None:
            await self._connect_engine(meeting, self._site, self._others.tell)
            await meeting.exchange("connected", "")

        ready = self._loop.create_task(get_ready(), name="get ready")
        await asyncio.wait({ready, self._all.over}, return_when=asyncio.FIRST_COMPLETED)
        if not ready.done():
            ready.cancel()
            await asyncio.wait([ready])
            self._all.over.result()
        ready.result()
        self._zero = monotonic()

    async def _play(self, program: Program[T]) -> T:
        main = self._all.spawn(program(self), "main")
        try:
            await self._all.over
            result = main.result()
            await self._leave_engine(self._failed)
        except BaseException as error:
            winding_up = self._loop.create_task(self._all.wind_up(), name="wind up")
            await self._leave(self._others.say_failure(error, self._step), FAILURE_GRACE)
            await winding_up
            raise
        await self._leave(self._others.say_goodbye(), self._settings.peer_deadline)
        return result

    async def _leave(self, last_words: Coroutine[Any, Any, None], grace: float) -> None:
        """Leave the membership, stop dialling, send the final frames and close."""
        if self.roster is not None:
            self.roster.close()
        for peer in self._addresses.keys() - {*self.present}:
            self._links.forget(peer)
        self._addresses.clear()
        with suppress(TimeoutError):  # a peer that does not read them sees the connection close
            async with asyncio.timeout(grace):
                await last_words
        await self.close(grace)

    async def close(self, grace: float) -> None:
        """Release all resources of this world. Sent frames get `grace` seconds to arrive."""
        if self._closed:
            return
        self._closed = True
        if self._ending is not None:
            self._ending.cancel()
        if self._pace is not None:
            self.event("pace", asked_s=self._pace.of_steps.asked_s, debt_s=self._pace.of_steps.debt_s)
        if self._all.over.done():
            self._all.over.exception()  # mark it as retrieved
        if self._watch is not None:
            self._watch.cancel()
            await asyncio.wait([self._watch])
        await self._links.close(grace)
        for task in self._tasks:
            task.cancel()
        self._close_engine(COMPUTE_GRACE)
        for part in (self._staging, self._lanes):
            if part is not None:
                part.close(COMPUTE_GRACE)


async def take_part(
    program: Program[T],
    settings: WorldSettings | None = None,
    *,
    links: Links,
    known: Mapping[Peer, str] | None = None,
    founder: bool = False,
    elastic: bool = True,
    site: Site | None = None,
    device: torch.device | None = None,
    trace: Trace | None = None,
    predicted: Mapping[Peer, Link] | None = None,
    seconds: Callable[[Work], float] | None = None,
    **chosen: Unpack[WorldKeywords],
) -> T:
    """Run ``await program(world)`` as `links.me`, then close `links`. Arguments and errors as for `run_process`.

    Args:
        known: member → address, to join an elastic run in progress. If empty, this peer starts the run.
        founder: continue alone if none of them answers.
        predicted: predicted links to the others.

    Raises:
        Late: this peer was not admitted in time.
        UserError: no member answers.
    """
    device, settings = device or torch.device("cpu"), replace(settings or WorldSettings(), **chosen)
    founders = links.local.meeting.peers if isinstance(links, HostLinks) else (links.me,)
    first = links.meeting.peers if isinstance(links, Mesh) else () if known else founders
    trace = trace or Trace(span_limit=0, on_event=lambda event: None)
    more = {"device": device, "gpu": gpu_of(device), "trace": trace, "predicted": predicted or {}, "seconds": seconds}
    world = ProcessWorld(links, settings, first, elastic=elastic, site=site, founder=founder, **more)
    return await world.live(program, known or {})


def run_open(
    program: Program[T],
    settings: WorldSettings,
    *,
    links: Callable[[], Links],
    device: torch.device,
    host: tuple[Coordinator, Peer, Sequence[Peer]] | None = None,
    **more: Any,
) -> T:
    """Run `take_part` in a new event loop, on which `links` is called.

    Args:
        host: a store on loopback, this worker, and all workers of its machine. They connect to each other there, and
            take part as a unit.
    """

    async def live() -> T:
        if host is None:
            return await take_part(program, settings, links=links(), device=device, **more)
        store, me, workers = host
        with closing(await meet(store, me=me, peers=workers, deadline=settings.start_deadline)) as meeting:
            meeting.host = store.host  # whatever interface the user has chosen for other machines
            both = HostLinks(links(), Mesh(meeting, Streams(), pin=has_streams(device)))
            return await take_part(program, settings, links=both, device=device, **more)

    return _run(live, device, settings.threads)


def run_process(
    program: Program[T],
    settings: WorldSettings | None = None,
    *,
    me: Peer,
    peers: Sequence[Peer],
    coordinator: Coordinator | None = None,
    device: torch.device | None = None,
    digest: str = "",
    elastic: bool = False,
    site: Site | None = None,
    trace: Trace | None = None,
    links: Mapping[Peer, Link] | None = None,
    seconds: Callable[[Work], float] | None = None,
    **chosen: Unpack[WorldKeywords],
) -> T:
    """Find the other peers, run ``await program(world)`` as peer `me`, and return its result.

    Tasks that the program has spawned are awaited before its result counts. All resources are released in every case.

    Args:
        settings: world settings; the keywords in `chosen` override them.
        peers: all peers of the run, `me` included.
        coordinator: the rendezvous; read from the environment by default. A single peer needs none.
        device: where to compute; the CPU by default.
        digest: the plan's digest; peers with different digests refuse each other.
        elastic: once all are connected, the others continue when one fails.
        site: where this peer may use fast links; None, on all peers alike, for nowhere. Not with `elastic`.
        links: predicted links to the others.
        seconds: target duration of a computation, to emulate another device; None runs at full speed.

    Raises:
        PeerLost: a peer did not come, died, fell silent or failed; names it and the step.
        BadMessage: a peer was handed another plan.
        UserError: an address, port, interface or device cannot be used.
        Exception: whatever the program or one of its tasks raised.
    """
    settings = replace(settings or WorldSettings(), **chosen)
    device = device or torch.device("cpu")
    if device.type not in kinds():
        raise UserError(
            "not a supported device kind", key="device.kind", value=device.type, hint=f"write {one_of(kinds())}"
        )
    if settings.collective == "engine" and device.type not in ("cpu", "cuda"):
        problem = f"neither Gloo nor NCCL sums on {device.type}"
        raise UserError(problem, key="run.collective", value="engine", hint='write "ring"')
    if me not in peers or len(set(peers)) != len(peers):
        raise ValueError(f"{me!r} must be one of distinct peers, got {list(peers)}")

    async def live() -> T:
        with closing(await meet(where, me=me, peers=peers, digest=digest, deadline=settings.start_deadline)) as meeting:
            transport = registry.strategy("transport", settings.transport)()
            mesh = Mesh(meeting, transport, pin=has_streams(device))
            more: dict[str, Any] = {"device": device, "trace": trace, "predicted": links, "seconds": seconds}
            return await take_part(program, settings, links=mesh, elastic=elastic, site=site, **more)

    where = coordinator or (from_environment() if len(peers) > 1 else None)
    return _run(live, device, settings.threads)


def _run(live: Callable[[], Coroutine[Any, Any, T]], device: torch.device, threads: int) -> T:
    gpu, before = gpu_of(device), torch.get_num_threads()
    torch.set_num_threads(threads)
    try:
        with nullcontext() if gpu is None else gpu.inside(), asyncio.Runner() as runner:
            return runner.run(live())
    finally:
        torch.set_num_threads(before)
