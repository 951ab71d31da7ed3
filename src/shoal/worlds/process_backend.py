"""A real world's use of torch.distributed: it agrees on the fast groups, and connects and closes the engine."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from shoal.core.world import Key, Message, Peer, Tag
from shoal.devices.gpu import Gpu
from shoal.errors import UserError
from shoal.transport import URGENT, Frame, Meeting
from shoal.transport.engines import backend_for
from shoal.worlds import fast_links
from shoal.worlds import process_addresses as addresses
from shoal.worlds.engine.engine import Engine
from shoal.worlds.engine.transfers import Transfers
from shoal.worlds.fast_links import Facts, Site
from shoal.worlds.process_lanes import Lanes
from shoal.worlds.settings import WorldSettings

LOOPBACK = "127.0.0.1"


class Backend:
    """One peer's engine (Gloo or NCCL) and fast links. It has neither before `connect`, and may have neither after.

    Args:
        site: where this peer may use fast links; None, on all peers alike, for nowhere.
        send_control: sends a control frame with a priority, and does nothing if the peer is lost.
        deliver: called with each message that arrives through the engine.
        fail: called if the engine fails while it receives.

    Attributes:
        paths: how tensors travel between the peers of the rendezvous, for the user; empty if they have
            not considered an engine.
        transfers: the messages within this peer's fast group, if it is in one.
    """

    def __init__(
        self,
        me: Peer,
        settings: WorldSettings,
        lanes: Lanes,
        *,
        device: torch.device,
        gpu: Gpu | None,
        site: Site | None,
        elastic: bool,
        send_control: Callable[[Peer, Frame, int], Coroutine[Any, Any, None]],
        deliver: Callable[[Message], None],
        fail: Callable[[Exception], None],
    ) -> None:
        self._me = me
        self._settings = settings
        self._lanes = lanes
        self._device = device
        self._gpu = gpu
        self._site = site
        self._elastic = elastic
        self._send_control = send_control
        self._deliver = deliver
        self._fail = fail
        self._engine: Engine | None = None
        self._leaves_in_order = False
        self.is_used = False
        """Whether any peer of the rendezvous may use torch.distributed."""
        self.paths = ""
        self.transfers: Transfers | None = None

    async def connect(self, meeting: Meeting) -> None:
        """Agree on the fast groups with the other peers of `meeting`, and connect this peer's engine if it has one."""
        everywhere = self._settings.collective == "engine" and not self._elastic
        if everywhere:
            meeting.refuse_port_range('run.collective = "engine"')
        elif self._site is None:
            return
        published = await meeting.exchange("device", self._facts(meeting).to_json())
        facts = {peer: Facts.from_json(text) for peer, text in published.items()}
        if everywhere and self._settings.transport != fast_links.PLAIN and not fast_links.is_secluded(facts):
            raise UserError(
                "Gloo and NCCL would carry the weights between machines without encryption",
                key="run.collective",
                value="engine",
                hint=f'write "auto", or accept that with run.transport = "{fast_links.PLAIN}"',
            )
        nccl = len({one.gpu for one in facts.values() if one.gpu and one.nccl}) == len(facts)
        if everywhere and not nccl:  # one engine serves all peers, and Gloo cannot send from a GPU
            facts = {peer: replace(one, backend="") if one.gpu else one for peer, one in facts.items()}
        groups = fast_links.fast_groups(facts)
        self.is_used = everywhere or bool(groups)
        group = next((group for group in groups if self._me in group), ())
        self.paths = fast_links.describe(facts, "streams" if self._elastic else self._settings.transport)
        if everywhere:
            self.paths += f"; all-reduce over {'NCCL' if nccl else 'Gloo'}"
        elif not group:
            if groups:
                await self._try_groups(meeting, facts)
            return
        self._leaves_in_order = bool(groups)
        peers = meeting.peers if everywhere else group
        host = _bind(meeting, {peer: facts[peer] for peer in peers})
        self._engine = Engine(
            self._me,
            peers,
            store=await meeting.engine_store(peers, host),
            host=host,
            device=self._device,
            deadline=self._settings.wait_deadline,
            send=lambda to, frame: self._send_control(to, frame, 0 if frame.purpose == "offer" else URGENT),
            prepare=self._lanes.prepare,
            until_done=self._lanes.until_done,
            after_queued=self._lanes.after_queued,
            concurrent=not groups and not any(one.gpu for one in facts.values()),
        )
        if group:
            self.transfers = Transfers(
                self._me,
                group,
                self._engine,
                device=self._device,
                sums=self._settings.collective != "ring",
                allocate=self._allocate,
                deliver=self._deliver,
                fail=self._fail,
            )
        await self._engine.connect(shared=everywhere and not nccl)
        if not everywhere:
            await self._try_groups(meeting, facts)

    async def _try_groups(self, meeting: Meeting, facts: Mapping[Peer, Facts]) -> None:
        """Each fast group tries one sum. If that fails at any member, the group uses Shoal's own connections."""
        works = self._engine is None or await self._engine.sums_correctly()
        failed = {peer for peer, text in (await meeting.exchange("trial", str(works))).items() if text != "True"}
        broken = {peer for each in fast_links.fast_groups(facts) if failed & {*each} for peer in each}
        if not broken:
            return
        if self._me in broken:
            self.close(0.0)
            self._engine = None
            self.transfers = None
        facts = {peer: replace(one, backend="") if peer in broken else one for peer, one in facts.items()}
        paths = fast_links.describe(facts, "streams" if self._elastic else self._settings.transport)
        hint = " (NCCL_P2P_DISABLE=1 may repair that)" if any(facts[peer].nccl for peer in broken) else ""
        self.paths = f"{paths}, because a trial sum between {', '.join(sorted(broken))} failed{hint}"

    def _facts(self, meeting: Meeting) -> Facts:
        site = self._site
        backend = backend_for(self._device)
        return Facts(
            machine=addresses.machine_name(),
            site="" if site is None else site.name,
            gpu="" if self._gpu is None else self._gpu.card,
            nccl=backend == "nccl",
            backend="" if site is None or (backend == "gloo" and not site.gloo) else backend,
            trusted=site is not None and site.trusted and meeting.ports is None,
        )

    def _allocate(self, shape: Sequence[int], dtype: torch.dtype) -> Tensor:
        tensor = torch.empty(shape, dtype=dtype, device=self._device)
        if self._gpu is not None:
            self._gpu.share([tensor])
        return tensor

    def fast_link(self, peer: Peer) -> Transfers | None:
        """`transfers`, if `peer` is in this peer's fast group."""
        return self.transfers if self.transfers is not None and peer in self.transfers.peers else None

    def take(self, peer: Peer, frame: Frame) -> int:
        """Handle an ``offer``, ``ready`` or ``go``, and return the bytes that it offers.

        Raises:
            ValueError: the sender shares no engine with this peer.
        """
        if frame.purpose == "offer" and (transfers := self.fast_link(peer)) is not None:
            transfers.take(peer, frame)
            return frame.body.nbytes
        if frame.purpose != "offer" and self._engine is not None and peer in self._engine.peers:
            self._engine.take(peer, frame)
            return 0
        raise ValueError("there is no fast link to it")

    def reduces(self, peers: Sequence[Peer]) -> bool:
        """Whether an all-reduce over `peers` goes through the engine."""
        return self._engine is not None and self._settings.collective != "ring" and {*peers} <= {*self._engine.peers}

    async def all_reduce(self, x: Tensor, peers: Sequence[Peer], tag: Tag, order: Sequence[Key], *, mark: int) -> None:
        """As `Engine.all_reduce`, after the GPU work that the event loop has queued. Only if it `reduces` them."""
        assert self._engine is not None
        await self._lanes.settled()
        await self._engine.all_reduce(x, peers, tag, order, mark=mark)

    def expire(self, marks: Collection[int]) -> None:
        """Give up the incomplete operations of these earlier memberships."""
        if self._engine is not None:
            self._engine.expire(marks)
        if self.transfers is not None:
            self.transfers.expire(marks)

    async def leave(self, failed: asyncio.Future[None]) -> None:
        """Complete the transfers that the others count on, unless one of them has `failed`."""
        if self._engine is not None and self._leaves_in_order:
            leaving = {self._engine.leave(), failed}
            await asyncio.wait(leaving, timeout=self._settings.wait_deadline, return_when=asyncio.FIRST_COMPLETED)

    def close(self, seconds: float) -> None:
        if self.transfers is not None:
            self.transfers.close()
        if self._engine is not None:
            self._engine.close(seconds)


def _bind(meeting: Meeting, group: Mapping[Peer, Facts]) -> str:
    """The address at which the engine listens: loopback if `group` is on one machine, whatever the user's settings."""
    local = len({one.machine for one in group.values()}) == 1
    host = LOOPBACK if local else meeting.host
    addresses.lead_engines(host, insist=local)
    return host
