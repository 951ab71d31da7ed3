"""The status of a worker in an elastic run: sent to its peers, and written with theirs about once a second."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from itertools import product, takewhile
from typing import Any, Protocol

from shoal.club.time_accounting import spent
from shoal.club.totals_exchange import TOTALS, TotalsExchange
from shoal.core.world import Peer
from shoal.errors import PeerLost
from shoal.roster.credentials import MemberView, NetworkFolder, View
from shoal.roster.time_breakdown import Spent
from shoal.transport import Frame
from shoal.transport._protocol import OnFrame, OnLost
from shoal.transport.peering import Links, OnMet
from shoal.transport.peering.admission import AdmissionControl
from shoal.transport.peering.downloads import ArtifactStore
from shoal.transport.peering.invitation import Contact
from shoal.transport.peering.keys import key_part
from shoal.transport.peering.lobby import Lobby, unheard
from shoal.transport.peering.organisers import Orders
from shoal.utils.trace import Event, Span, Trace

EVERY_S = 1.0
JOINING = "joining"
AGAIN_S = 5.0
"""Delay before redialling a peer that has left: when it returns, it may be unable to dial this worker."""
SPEED_S = 20.0
"""Window over which throughput is averaged."""


class WorkerStatus:
    """Derives a worker's status from its events; called with each of them.

    Once `trace` and `activity` are set, the status includes a time breakdown, and what the worker is doing now.

    Args:
        workers: all workers of its machine.
        task: the job's, which says what the throughput counts.
    """

    def __init__(self, steps: int, workers: Sequence[Peer] = (), task: str = "") -> None:
        self._task = {"task": task} if task else {}
        self._machine = {"machine": sorted(workers)} if len(workers) > 1 else {}
        self.trace: Trace | None = None
        self.activity: Callable[[], dict[str, Any]] = dict
        self.work: Mapping[Peer, float] = {}
        """Each present or former member's FLOPs in the model."""
        self._steps = steps
        self._spent: Spent | None = None
        self._spent_at = -math.inf
        self._step: int | None = None
        self._started = False
        self._holds = ""  # in a pooled run: its layers
        self._idle = ""  # or why it has none
        self._contributions: Mapping[str, Any] = {}
        self._done: list[tuple[float, float]] = []  # when steps ended, and how many tokens they had

    def __call__(self, event: Event) -> None:
        if event.kind in ("epoch", "waiting"):
            self._holds = event.fields.get("layers", "")
            if event.kind == "waiting":
                self._idle = "waiting"
            else:
                self._idle = "" if self._holds else "spare"
        if event.kind in ("standby", "synchronisation"):
            self._idle = "standby" if event.kind == "standby" else ""
        self._started = self._started or event.kind == "start"
        if event.kind == "revised":
            self._steps = event.fields["steps"]
        if event.kind == "contributions":
            self._contributions = event.fields
        if event.kind == "step":
            self._step = event.fields["step"] + 1
            self._done.append((event.at, float(event.fields.get("weight") or 0.0)))
            while event.at - self._done[0][0] > SPEED_S and len(self._done) > 2:
                del self._done[0]

    def note_work(self, work: Mapping[Peer, float]) -> None:
        self.work = dict(work)

    def to_dict(self) -> dict[str, Any]:
        """The status as a JSON-serialisable dict."""
        details: dict[str, Any] = {"holds": self._holds} if self._holds else {}
        details |= self._machine | self.activity()
        if self._idle or self._step is None:
            return {"doing": self._idle or ("starting" if self._started else JOINING), **details}
        state = "training" if self._step < self._steps else "done"
        first, _ = self._done[0]
        last, _ = self._done[-1]
        tokens = sum(weight for _, weight in self._done[1:])
        speed = {"tokens_per_s": round(tokens / (last - first), 1), **self._task} if last > first else {}
        if self.trace is not None and last >= self._spent_at + SPEED_S / 2 and last > first:
            self._spent_at = last
            self._spent = spent(_since(first, self.trace.spans), (first, last), len(self._done) - 1)
        breakdown = {"spent": self._spent.encode()} if self._spent is not None else {}
        return {
            "doing": state,
            "step": self._step,
            "steps": self._steps,
            **details,
            **speed,
            **breakdown,
            **self._work(),
        }

    def _work(self) -> dict[str, float]:
        """This worker's share of the recent work."""
        fields = self._contributions
        flops = fields.get("flops", {})
        if len(flops) < 2:
            return {}
        return {"share": round(fields["own_flops"] / sum(flops.values()), 3)}


def _since(begin: float, spans: Sequence[Span]) -> Iterator[Span]:
    """The spans that ended after `begin`, newest first. `spans` is ordered by end time."""
    return takewhile(lambda span: span.stop > begin, reversed(spans))


class StatusSource(Protocol):
    @property
    def work(self) -> Mapping[Peer, float]: ...

    def to_dict(self) -> dict[str, Any]: ...


class StatusLobby(Lobby):
    """A lobby backed by the run's network folder: it dials all stored contacts and records the connected peers.

    Args:
        doing: the source of this worker's status.
        secret: this worker's, if it signs its machine's orders.
        hosts: the workers of its machine, if that is the host.
        totals: None for a relay.
    """

    def __init__(
        self,
        links: Links,
        admission: AdmissionControl,
        shelf: ArtifactStore,
        *,
        network: NetworkFolder,
        doing: StatusSource,
        secret: bytes | None = None,
        hosts: Sequence[Peer] = (),
        totals: TotalsExchange | None = None,
    ) -> None:
        self._rights = network.rights
        admission.obey(*self._rights.orders())
        super().__init__(
            links,
            admission,
            shelf,
            on_revoked=network.revoke,
            on_expelled=network.expel,
            on_orders=self._rights.note_orders,
        )
        self._totals = totals
        self._secret = secret
        self._hosts = sorted(map(key_part, hosts))
        self._network = network
        self._status = doing
        self._writer: asyncio.Task[None] | None = None
        self._noted: dict[Peer, str] = {}
        self._others = dict[Peer, Spent]()
        self._news = asyncio.Event()
        self._forgotten: dict[Peer, float] = {}
        self._dial_requests = 0
        self.on_refused: Callable[[], None] = unheard
        """Called while the members reject a worker that waits for admission."""
        self.more_seen: Callable[[], Iterable[MemberView]] = tuple
        """Returns further peers to list: those of a relay's other runs."""
        self.observed: Callable[[], list[str]] = list

    async def start(self, *, on_frame: OnFrame = unheard, on_lost: OnLost = unheard, on_met: OnMet = unheard) -> None:
        def met(peer: Peer) -> None:
            self._news.set()
            if self._totals is not None:
                self._tell_totals([peer], self._totals.all_records())
            on_met(peer)

        def lost(peer: Peer, why: str) -> None:
            self._news.set()
            on_lost(peer, why)

        await super().start(on_frame=on_frame, on_lost=lost, on_met=met)
        for contact in self._network.contacts():
            with suppress(ValueError):  # not an address
                self.seek(contact.peer, contact.address)
        self._writer = asyncio.create_task(self._write_periodically(), name="bulletin")

    def forget(self, peer: Peer) -> None:
        super().forget(peer)
        self._forgotten[peer] = time.monotonic()
        self._news.set()

    def _met(self, peer: Peer) -> None:
        super()._met(peer)
        self.seek_introduced()

    async def close(self, grace: float) -> None:
        if self._writer is not None:
            self._writer.cancel()
            await asyncio.wait([self._writer])
        self._network.hide(self.me)
        self._update_totals(is_last=True)
        await asyncio.sleep(0)  # queues them before the links close
        await super().close(grace)

    def _take(self, peer: Peer, frame: Frame) -> None:
        if frame.tag.kind == TOTALS and self._totals is not None and peer in self._members:
            self._totals.take(str(frame.tag.part[0]))
        else:
            super()._take(peer, frame)

    def _update_totals(self, *, is_last: bool = False) -> None:
        if self._totals is not None:
            self._tell_totals(self._members, self._totals.news(is_last=is_last))
            self._totals.store(self._status.work)

    def _gone(self, peer: Peer) -> bool:
        if self._totals is not None:
            self._totals.note_departure(peer)
        return super()._gone(peer)

    def _tell_totals(self, peers: Iterable[Peer], messages: Sequence[str]) -> None:
        for peer, message in product(peers, messages):
            self._tell(peer, TOTALS, message)

    async def _write_periodically(self) -> None:
        while True:
            self._write()
            self._news.clear()
            with suppress(TimeoutError):  # membership changes are written at once
                async with asyncio.timeout(EVERY_S):
                    await self._news.wait()

    def _follow_user(self) -> None:
        """Apply the user's revocations and expulsions if this machine may make them, and sign its orders."""
        admission = self._door
        organisers = admission.organisers
        if not organisers.includes(self.me):
            return
        admission.revoke(self._network.revoked())
        admission.expel(self._network.expelled())
        if self._secret is not None and (self._hosts or organisers.is_reserved):
            orders = Orders(
                hosts=self._hosts,
                appointed=self._rights.appointed(),
                revoked=[*admission.revoked],
                expelled={**admission.expelled},
            )
            if (signed := organisers.revised(orders, self._secret)) is not None:
                admission.obey(signed)
        self._spread()

    def _write(self) -> None:
        """Apply the user's revocations and expulsions, broadcast this worker's status and write its view."""
        doing = self._status.to_dict()
        if doing["doing"] == JOINING:
            doing["received_bytes"] = sum(self.heard(peer) for peer in self.here)
        if (download := self.downloader.status) is not None:
            doing |= {"download": download.encode(), "prefetching": self.downloader.is_prefetching}
        self._follow_user()
        self.turned_away = self.turned_away or next(filter(None, map(self.told, self.addresses)), "")
        if self.turned_away and doing.get("newcomer"):
            self.on_refused()
        self.say(doing)
        self._update_totals()
        for contact in self._network.dial_requests()[self._dial_requests :]:
            self._dial_requests += 1
            with suppress(ValueError):  # not an address
                self.seek(contact.peer, contact.address)
        for view in self._network.views():  # the other workers of this machine
            if view.me != self.me and self.addresses.get(view.me) != view.address:
                self.seek(view.me, view.address)
        for peer in [peer for peer, at in self._forgotten.items() if time.monotonic() > at + AGAIN_S]:
            del self._forgotten[peer]
            if peer in self.addresses:
                self.seek(peer, self.addresses[peer])
        others = (*(seen(self, peer) for peer in sorted(self.here)), *self.more_seen())
        breakdowns = {
            peer: new for peer, status in self.doing.items() if (new := Spent.decode(status.get("spent"))) is not None
        }
        with suppress(OSError):  # a full disk must not end the run
            if (addresses := self.whereabouts()) and addresses != self._noted:
                self._network.know([Contact(peer=peer, address=address) for peer, address in addresses.items()])
                self._noted = addresses
            if not breakdowns.items() <= self._others.items():
                self._others |= breakdowns
                self._network.note_spent(self.me, self._others)
            view = View(
                me=self.me,
                address=self.address,
                at=time.time(),
                doing=doing,
                others=others,
                observed=self.observed(),
                mismatches=[asdict(mismatch) for mismatch in self._door.mismatches.values()],
            )
            self._network.show(view)


def seen(lobby: Lobby, peer: Peer) -> MemberView:
    """The status of a connected peer."""
    view = MemberView(
        peer=peer,
        part=lobby.part(peer),
        address=lobby.addresses.get(peer, ""),
        doing=lobby.doing.get(peer, {}),
        came_with=lobby.came_with(peer),
    )
    with suppress(PeerLost):
        link = lobby.way(peer)
        return replace(
            view,
            round_trip_s=link.round_trip_s,
            through=link.through,
            relay=link.relay,
            public_relay=link.public_relay,
            loss=link.loss,
            sent_bytes_per_s=link.sent_bytes_per_s,
            received_bytes_per_s=link.received_bytes_per_s,
        )
    return view
