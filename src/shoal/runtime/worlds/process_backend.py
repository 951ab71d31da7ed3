"""The part of a real world that uses torch.distributed: it connects the engine, and routes tensors through it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor

from shoal.core.world import Key, Members, Message, Peer, Tag
from shoal.runtime.worlds import fast_links
from shoal.runtime.worlds import process_addresses as addresses
from shoal.runtime.worlds.engine.engine import Engine
from shoal.runtime.worlds.engine.transfers import Transfers
from shoal.runtime.worlds.fast_links import Facts, Site
from shoal.runtime.worlds.machine import MachineWorld
from shoal.runtime.worlds.ring import position, ring_all_reduce
from shoal.transport import URGENT, Frame, Meeting
from shoal.transport.engines import backend_for
from shoal.utils.trace import Span

LOOPBACK = "127.0.0.1"
Tell = Callable[[Peer, Frame, int], Coroutine[Any, Any, None]]
"""Sends a control frame with a priority, and does nothing if the peer is lost."""


class BackendWorld(MachineWorld):
    """The base class of `ProcessWorld`. Without an engine it behaves as `MachineWorld` does, and sums over the ring.

    Attributes:
        paths: how tensors travel between the peers of the rendezvous, for the user; empty if they have
            not considered an engine.
        engine_bytes: the part of `sent_bytes` that went through the engine.
    """

    paths = ""
    engine_bytes = 0
    _engine: Engine | None = None
    _transfers: Transfers | None = None
    _leaves_in_order = False

    async def _connect_engine(self, meeting: Meeting, site: Site | None, tell: Tell) -> None:
        """Agree on the fast groups with the other peers of `meeting`, and connect this peer's engine if it has one."""
        everywhere = self._settings.collective == "engine" and not self.open
        if everywhere:
            meeting.refuse_port_range('run.collective = "engine"')
        elif site is None:
            return
        told = await meeting.exchange("device", self._facts(meeting, site).to_json())
        facts = {peer: Facts.from_json(text) for peer, text in told.items()}
        nccl = len({one.gpu for one in facts.values() if one.gpu and one.nccl}) == len(facts)
        if everywhere and not nccl:  # one engine serves all peers, and Gloo cannot send from a GPU
            facts = {peer: replace(one, backend="") if one.gpu else one for peer, one in facts.items()}
        groups = fast_links.fast_groups(facts)
        group = next((group for group in groups if self.me in group), ())
        self.paths = fast_links.describe(facts, "streams" if self.open else self._settings.transport)
        if everywhere:
            self.paths += f"; all-reduce over {'NCCL' if nccl else 'Gloo'}"
        elif not group:
            return
        self._leaves_in_order = bool(groups)
        self._engine = Engine(
            self.me,
            meeting.peers if everywhere else group,
            store=meeting.store,
            host=_bind(meeting, {} if everywhere else {peer: facts[peer] for peer in group}),
            device=self.device,
            deadline=self._settings.wait_deadline,
            tell=lambda to, frame: tell(to, frame, 0 if frame.purpose == "offer" else URGENT),
            prepare=self._lanes.prepare,
            until_done=self._lanes.until_done,
            after_queued=self._lanes.after_queued,
            concurrent=not groups and not any(one.gpu for one in facts.values()),
        )
        if group:
            self._transfers = Transfers(
                self.me,
                group,
                self._engine,
                device=self.device,
                sums=self._settings.collective != "ring",
                allocate=self._allocate,
                deliver=lambda message: self._after_arrivals(partial(self.receive, message)),
                fail=self._all.stop,
            )
        await self._engine.connect(shared=everywhere and not nccl)

    def _facts(self, meeting: Meeting, site: Site | None) -> Facts:
        backend = backend_for(self.device)
        return Facts(
            machine=addresses.machine_name(),
            site="" if site is None else site.name,
            gpu="" if self.gpu is None else self.gpu.card,
            nccl=backend == "nccl",
            backend="" if site is None or (backend == "gloo" and not site.gloo) else backend,
            trusted=site is not None and site.trusted and meeting.ports is None,
        )

    def _allocate(self, shape: Sequence[int], dtype: torch.dtype) -> Tensor:
        tensor = torch.empty(shape, dtype=dtype, device=self.device)
        if self.gpu is not None:
            self.gpu.share([tensor])
        return tensor

    def _fast_path(self, peer: Peer) -> Transfers | None:
        return self._transfers if self._transfers is not None and peer in self._transfers.peers else None

    # ---------------------------------------------------------------------------------------------- messages

    async def _hand_over(self, to: Peer, frame: Frame, priority: int) -> None:
        transfers = self._fast_path(to)
        if transfers is None:
            await super()._hand_over(to, frame, priority)
        elif transfers.carries(frame.body):
            self.engine_bytes += frame.body.nbytes
            await transfers.send(to, frame)
        else:  # an offer leaves in a task of its own, so this must too, or it would overtake
            await self._loop.create_task(super()._hand_over(to, frame, priority), name=f"send to {to}")

    def _deliver(self, message: Message) -> None:
        if (transfers := self._fast_path(message.source)) is None:
            super()._deliver(message)
        else:
            transfers.in_order(message.source, partial(super()._deliver, message))

    def _take_engine_frame(self, peer: Peer, frame: Frame) -> None:
        """Handle an ``offer``, ``ready`` or ``go``.

        Raises:
            ValueError: the sender shares no engine with this peer.
        """
        if frame.purpose == "offer" and (transfers := self._fast_path(peer)) is not None:
            self.received_bytes += frame.body.nbytes
            transfers.take(peer, frame)
        elif frame.purpose != "offer" and self._engine is not None and peer in self._engine.peers:
            self._engine.take(peer, frame)
        else:
            raise ValueError("there is no fast link to it")

    def _lose_finished(self, peer: Peer, why: str) -> None:
        """As `_lose`, once the messages that `peer` sent through the engine have arrived too."""
        if (transfers := self._fast_path(peer)) is None:
            self._lose(peer, why)
        else:
            transfers.when_drained(peer, partial(self._lose, peer, why))

    async def _sum(self, x: Tensor, peers: Sequence[Peer], tag: Tag, nbytes: int | None, order: Sequence[Key]) -> None:
        """All-reduce over the ring, or through Gloo or NCCL in an order that all peers share."""
        position(peers, self.me)
        self._notice(tag.step)
        if self._engine is None or self._settings.collective == "ring" or not {*peers} <= {*self._engine.peers}:
            await ring_all_reduce(self, x, peers, tag, nbytes=nbytes)  # pyright: ignore[reportArgumentType]
            return
        start = self.now()
        await self._lanes.settled()
        await self._engine.all_reduce(x, peers, tag, order, mark=self.members.mark)
        share = 2 * x.numel() * x.element_size() * (len(peers) - 1) // len(peers)  # what an all-reduce moves at least
        self.sent_bytes += share
        self.received_bytes += share
        self.engine_bytes += share
        args = {"bytes": share, **tag.told, "ring": len(peers)}
        self._trace.span(Span(self.me, "send", tag.kind, start, self.now(), args))

    # -------------------------------------------------------------------------------------------- life cycle

    def _enter(self, members: Members) -> None:
        super()._enter(members)
        for part in (self._engine, self._transfers):
            if part is not None:
                part.expire(self._past)

    async def _leave_engine(self, failed: asyncio.Future[None]) -> None:
        """Complete the transfers that the others count on, unless one of them has `failed`."""
        if self._engine is not None and self._leaves_in_order:
            leaving = {self._engine.leave(), failed}
            await asyncio.wait(leaving, timeout=self._settings.wait_deadline, return_when=asyncio.FIRST_COMPLETED)

    def _close_engine(self, seconds: float) -> None:
        if self._transfers is not None:
            self._transfers.close()
            self.event("fast-links", peers=sorted(self._transfers.peers), sent_bytes=self.engine_bytes)
        if self._engine is not None:
            self._engine.close(seconds)


def _bind(meeting: Meeting, group: Mapping[Peer, Facts]) -> str:
    """The address at which the engine listens: loopback if `group` is on one machine, whatever the user's settings."""
    local = len({one.machine for one in group.values()}) == 1
    host = LOOPBACK if local else meeting.host
    addresses.lead_engines(host, insist=local)
    return host
