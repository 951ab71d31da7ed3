"""The layer between the links and the world, which handles all traffic other than training.

Guests download artifacts before they join, relays forward, and members exchange their status, revocations,
expulsions and the organisers' orders. The world sees only members and the frames that are meant for it.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from shoal.core.world import Peer, Tag
from shoal.errors import PeerLost
from shoal.transport import Frame
from shoal.transport._protocol import OnFrame, OnLost
from shoal.transport.peering._protocol import Links, OnMet
from shoal.transport.peering.admission import AdmissionControl, Part, expelled_text
from shoal.transport.peering.delegating import DelegatingLinks
from shoal.transport.peering.dialing import NO_DIRECT_PATH
from shoal.transport.peering.downloads import ASK, GIVE, PRIORITY, ArtifactStore, Downloader
from shoal.transport.peering.engine import has_hung_up
from shoal.transport.peering.keys import key_part
from shoal.transport.peering.organisers import SignedOrders

_REVOKED, _EXPELLED, _DOING = "lobby/revoked", "lobby/expelled", "lobby/doing"
_ORDERS = "lobby/orders"
_OURS = "lobby/"
LAST_WORD_S = 0.2
"""Time for an expelled peer to read the reason before it is disconnected."""


def unheard(*told: object) -> None:
    """A callback that does nothing."""


class Lobby(DelegatingLinks):
    """`Links` that report members only. Guests and relays use it without a world.

    Args:
        door: the admission control of `links`.
        shelf: the artifacts to serve.
        on_revoked: called with the names of newly revoked invitations.
        on_expelled: called with newly expelled peers, in the form of `AdmissionControl.expelled`.
        on_orders: called with all organisers' orders whenever one of them is new.
    """

    def __init__(
        self,
        links: Links,
        door: AdmissionControl,
        shelf: ArtifactStore,
        *,
        on_revoked: Callable[[list[str]], None] = unheard,
        on_expelled: Callable[[dict[str, str]], None] = unheard,
        on_orders: Callable[[list[SignedOrders]], None] = unheard,
    ) -> None:
        super().__init__(links)
        self.downloader = Downloader(partial(links.send, priority=PRIORITY), shelf, self._is_on_public_relay)
        self.doing: dict[Peer, Mapping[str, Any]] = {}
        """The status that each other peer has published."""
        self.here: set[Peer] = set()
        """All connected peers, including guests and relays."""
        self.addresses: dict[Peer, str] = {}
        """The addresses passed to `seek`."""
        self._door, self._on_revoked, self._on_expelled = door, on_revoked, on_expelled
        self.introductions_only = False
        """Whether the world's tensors are model weights, or as large. They then never take a public relay."""
        self.turned_away = ""
        """The message to show if this peer was expelled; otherwise empty."""
        door.known, door.address = self.whereabouts, lambda: links.address
        self._known = {*door.revoked, *door.expelled}
        self._on_orders = on_orders
        self._known_orders = [*door.organisers.signed.values()]
        self._members = set[Peer]()
        self._insiders = set[Peer]()  # members and relays
        self._tasks = set[asyncio.Task[None]]()
        self._said: str | None = None

    async def start(
        self,
        *,
        on_frame: OnFrame = unheard,
        on_lost: OnLost = unheard,
        on_met: OnMet = unheard,
    ) -> None:
        """Like `Links.start`; the callbacks concern members only."""
        self._on_frame, self._on_lost, self._on_met = on_frame, on_lost, on_met
        await self._links.start(on_frame=self._arrived, on_lost=self._disconnected, on_met=self._met)

    def seek(self, peer: Peer, address: str) -> None:
        if self.is_expelled(peer) or key_part(peer) == key_part(self.me):
            return
        self._links.seek(peer, address)
        self.addresses[peer] = address

    def forget(self, peer: Peer) -> None:
        self._gone(peer)
        self._links.forget(peer)

    async def send(self, peer: Peer, frame: Frame, *, priority: int = 0) -> None:
        if self.introductions_only and frame.body.tensors and peer in self.here and self.way(peer).public_relay:
            self._links.forget(peer)
            self._lost(peer, NO_DIRECT_PATH)
            raise PeerLost(peer, frame.tag.step, NO_DIRECT_PATH)
        await self._links.send(peer, frame, priority=priority)

    async def close(self, grace: float) -> None:
        await self.downloader.close()
        for task in self._tasks:
            task.cancel()
        await self._links.close(grace)

    # ---------------------------------------------------------------------------------------------- among members

    def part(self, peer: Peer) -> Part:
        """The role in which `peer` was admitted."""
        return self._door.parts.get(peer, "guest")

    def revoke(self, names: Iterable[str]) -> None:
        """Revoke these invitations on all members, if every member may."""
        self._door.hear(revoked=names)
        self._spread()

    def expel(self, whom: Mapping[str, str]) -> None:
        """Ban and disconnect these peers on all members, if every member may."""
        self._door.hear(expelled=whom)
        self._spread()

    def obey(self, orders: SignedOrders) -> None:
        """Have all members apply these `orders`, if they are an organiser's newest."""
        self._door.obey(orders)
        if (why := self._door.expelled.get(key_part(self.me))) is not None:
            self.turned_away = expelled_text(why)
        self._spread()

    def is_expelled(self, peer: Peer) -> bool:
        return key_part(peer) in self._door.expelled

    def came_with(self, peer: Peer) -> str:
        """The name of the invitation with which `peer` joined; empty if unknown."""
        return self._door.came_with.get(peer, "")

    def say(self, doing: Mapping[str, Any]) -> None:
        """Publish this peer's status, if it has changed."""
        told = json.dumps(doing, separators=(",", ":"))
        if told != self._said:
            self._said = told
            for peer in self._insiders:
                self._tell(peer, _DOING, told)

    def whereabouts(self) -> dict[Peer, str]:
        """The addresses of the connected members and relays, for introducing a newcomer."""
        known = self._door.addresses | self.addresses
        return {p: address for p, address in known.items() if address and p in self.here and self.part(p) != "guest"}

    def seek_introduced(self) -> None:
        """Dial the peers that others have introduced since the last call."""
        introduced, self._door.heard_of = self._door.heard_of, {}
        for peer, address in introduced.items():
            if peer not in self.here:
                with suppress(ValueError):  # not an address
                    self.seek(peer, address)

    def _is_on_public_relay(self, peer: Peer) -> bool:
        with suppress(PeerLost):
            return self.way(peer).public_relay
        return False

    def _spread(self) -> None:
        """Gossip the orders, revocations and expulsions that admission control has learned since the last call."""
        all_orders = [*self._door.organisers.signed.values()]
        if new_orders := [orders for orders in all_orders if orders not in self._known_orders]:
            self._known_orders = all_orders
            with suppress(OSError):
                self._on_orders(all_orders)
            for peer in self._insiders:
                self._tell_orders(peer, new_orders)
        if news := [name for name in self._door.revoked if name not in self._known]:
            self._known.update(news)
            with suppress(OSError):  # on a full disk they still apply, and members repeat them after a restart
                self._on_revoked(news)
            for peer in self._insiders:
                self._tell(peer, _REVOKED, *news)
        if out := {part: why for part, why in self._door.expelled.items() if part not in self._known}:
            self._known.update(out)
            with suppress(OSError):
                self._on_expelled(out)
            for peer in self._insiders:
                self._tell(peer, _EXPELLED, json.dumps(out))
            asyncio.get_running_loop().call_later(LAST_WORD_S, self._show_out, out)

    def _show_out(self, whom: Mapping[str, str]) -> None:
        for peer in [peer for peer in self.here if key_part(peer) in whom]:
            self._links.forget(peer)
            self._lost(peer, "was expelled")

    def _tell_orders(self, peer: Peer, all_orders: Iterable[SignedOrders]) -> None:
        for orders in all_orders:
            self._tell(peer, _ORDERS, orders.model_dump_json())

    def _tell(self, peer: Peer, kind: str, *words: str) -> None:
        async def tell() -> None:
            with suppress(PeerLost):  # sent again when it reconnects
                await self._links.send(peer, Frame(Tag(kind, 0, words)), priority=PRIORITY)

        task = asyncio.get_running_loop().create_task(tell(), name=kind)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    # ------------------------------------------------------------------------------------------------- from the links

    def _met(self, peer: Peer) -> None:
        self.here.add(peer)
        part = self.part(peer)
        if part == "guest":
            return
        self._insiders.add(peer)
        self._tell_orders(peer, self._door.organisers.signed.values())
        if self._said is not None:
            self._tell(peer, _DOING, self._said)
        self._spread()
        if part == "member":
            self._members.add(peer)
            self.downloader.met(peer)
            self._on_met(peer)

    def _disconnected(self, peer: Peer, why: str) -> None:
        self.downloader.lost(peer, is_cut_off=not has_hung_up(why))
        self._lost(peer, why)

    def _lost(self, peer: Peer, why: str) -> None:
        if self._gone(peer):
            self._on_lost(peer, why)

    def _gone(self, peer: Peer) -> bool:
        """Remove `peer` and return whether it was a member."""
        was_member = peer in self._members
        self._members.discard(peer)
        self._insiders.discard(peer)
        self.here.discard(peer)
        self.doing.pop(peer, None)
        self.downloader.lost(peer)
        return was_member

    def _arrived(self, peer: Peer, frame: Frame) -> None:
        if not frame.tag.kind.startswith(_OURS):
            if peer in self._members:
                self._on_frame(peer, frame)
            return
        try:
            self._take(peer, frame)
        except ValueError, TypeError, LookupError:
            self._links.forget(peer)
            self._lost(peer, f"sent a {frame.tag.kind!r} that makes no sense")

    def _take(self, peer: Peer, frame: Frame) -> None:
        kind, words = frame.tag.kind, frame.tag.part
        if kind in (ASK, GIVE):
            self.downloader.take(peer, frame)
        elif kind == _DOING and peer not in self._insiders:  # a guest has no other status
            self.doing[peer] = {"download": json.loads(str(words[0]))["download"]}
        elif peer not in self._insiders:
            raise ValueError(kind)
        elif kind == _REVOKED:
            self.revoke(str(word) for word in words)
        elif kind == _ORDERS:
            self.obey(SignedOrders.model_validate_json(str(words[0])))
        else:
            said = json.loads(str(words[0]))
            if not isinstance(said, dict):
                raise ValueError(kind)
            if kind == _DOING:
                self.doing[peer] = said
            elif kind == _EXPELLED:
                self._hear_of_expelled({str(part): str(why) for part, why in said.items()})

    def _hear_of_expelled(self, whom: Mapping[str, str]) -> None:
        organisers = self._door.organisers
        if (mine := key_part(self.me)) in whom and not (organisers.is_reserved or organisers.is_host(self.me)):
            self.turned_away = expelled_text(whom[mine])
        else:
            self.expel(whom)
