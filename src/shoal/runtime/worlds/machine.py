"""The local half of a real world: clock, computations and GPU copies. `shoal.runtime.worlds.process` adds the peers.

All protocol code runs on one event loop; computations run in threads, one per lane.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Hashable, Mapping
from dataclasses import replace
from functools import partial
from time import monotonic
from typing import Any, TypeVar

import torch
from torch import Tensor

from shoal.core.world import Link, Members, Message, Peer, Work
from shoal.runtime.worlds.inbox import Inbox
from shoal.runtime.worlds.pacing import Pace
from shoal.runtime.worlds.peer import PeerWorld
from shoal.runtime.worlds.process_lanes import Lanes
from shoal.runtime.worlds.settings import WorldSettings
from shoal.runtime.worlds.task_group import TaskGroup
from shoal.transport import Frame
from shoal.transport.peering import Links
from shoal.transport.staging import Staging
from shoal.utils.gpu import Gpu
from shoal.utils.trace import Event, Span, Trace

T = TypeVar("T")


class MachineWorld(PeerWorld):
    """The base class of `BackendWorld`.

    Args:
        gpu: the device if it is a GPU; the calling thread must have entered it.
        trace: receives the event log, and spans for the lanes, ``"send"`` and ``"wait"``.
        predicted: the predicted link to each peer.
        seconds: the minimum duration of a computation (see `Pace`); None runs at full speed.
        open: an elastic run.
    """

    numeric = True

    def __init__(
        self,
        me: Peer,
        members: Members,
        links: Links,
        settings: WorldSettings,
        *,
        device: torch.device,
        gpu: Gpu | None,
        trace: Trace,
        predicted: Mapping[Peer, Link],
        seconds: Callable[[Work], float] | None = None,
        open: bool = False,
    ) -> None:
        loop = asyncio.get_running_loop()
        inbox = Inbox(loop, me, members, deadline=settings.wait_deadline, open=open)
        super().__init__(me, members, inbox, trace, TaskGroup(loop), settings.seed, {})
        self._all = self._task_group
        self.device, self.gpu = device, gpu
        self.sent_bytes = self.received_bytes = 0
        self._links, self._predicted, self._settings = links, predicted, settings
        self._zero, self._step, self._steps_are_told = monotonic(), 0, False
        self._pace = Pace(seconds) if seconds is not None else None
        self._lanes = Lanes(
            device, gpu, seed=settings.seed, threads=settings.threads, on_span=self._computed, pace=self._pace
        )
        self._staging = None if gpu is None else Staging(gpu)

    # -------------------------------------------------------------------------------------------------- time

    def now(self) -> float:
        return monotonic() - self._zero

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(max(0.0, seconds))

    # ---------------------------------------------------------------------------------------------- messages

    async def _hand_over(self, to: Peer, frame: Frame, priority: int) -> None:
        """Returns when the frame's tensors may be written again."""
        if self._staging is None:
            await self._links.send(to, frame, priority=priority)
            return
        async with self._staging.in_host(to, frame.body.tensors, priority) as tensors:
            await self._links.send(to, replace(frame, body=replace(frame.body, tensors=tensors)), priority=priority)

    # ------------------------------------------------------------------------------------------ computations

    def _computes(self) -> bool:
        return self._lanes.busy

    async def _at_rest(self) -> None:
        """Nothing to do: a cancelled task has already waited for its computation."""

    async def run(self, fn: Callable[[], T], work: Work, *, timing: T | None = None) -> T:
        """As `World.run`; `timing` is not used. Cancelling waits for the end of a computation that has begun."""
        return await self._lanes.run(fn, work)

    def reach(self, fn: Callable[[Callable[[Hashable], None]], Any], work: Work) -> AsyncIterator[Hashable]:
        return self._lanes.reach(fn, work)

    def beside(self, fn: Callable[[], T], work: Work) -> Callable[[], T]:
        return self._lanes.beside(fn, work)

    def waiter(self, task: Any) -> Callable[[], None]:
        return self._lanes.waiter(task)

    def _computed(self, lane: str, label: str, start: float, stop: float) -> None:
        self._trace.span(Span(self.me, lane, label, start - self._zero, stop - self._zero))

    # ------------------------------------------------------------------------------------------------- other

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
            if self._pace is not None:
                (self._pace.note if self._steps_are_told else self._pace.forgive)()
            self._step, self._steps_are_told = fields["step"], True

    def _notice(self, step: int | None) -> None:
        """Track the step for error messages: the last reported step or, before any report, that of the last message."""
        if step is not None and not self._steps_are_told:
            self._step = step

    # ------------------------------------------------------------------------------------------------ arrivals

    def _deliver(self, message: Message) -> None:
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

    def _lose(self, peer: Peer, why: str) -> None:
        """Fail the receives from `peer`, after its earlier messages have been delivered."""
        self._after_arrivals(partial(self._inbox.lose, peer, why))

    def _after_arrivals(self, then: Callable[[], None]) -> None:
        """Call `then` once the messages that have arrived so far are on the device."""
        if self._staging is None:
            then()
        else:
            self._staging.to_device(()).add_done_callback(lambda _: then())
