"""What a host and its lent machines say to each other, and whom each of them admits.

A *standing invitation* has the format of a run's. Its first contact is the host's dispatcher, whose key is the same in
all runs. Its second, if any, is a `shoal relay`, which serves the host's loans as if they were a run. Both sides dial,
and both repeat their one message every `REPEAT_S`, so a lost connection loses nothing.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Literal

from pydantic import BaseModel, ConfigDict, Field

from shoal.core.world import Peer, Tag
from shoal.errors import PeerLost
from shoal.transport import Frame, Limits
from shoal.transport.peering import Admitted, Door, Refused
from shoal.transport.peering.address import Address
from shoal.transport.peering.endpoint import Endpoint
from shoal.transport.peering.invitation import Contact, Invitation

STANDING = 2**32 - 2
"""The expiry that marks a standing invitation."""
POLL_S = 0.25
REPEAT_S = 2.0
SILENCE_S = 15.0
"""After so long without a message, the other side counts as gone."""
PROBLEM_LETTERS = 400
_KIND = "lending/1"


class _Message(BaseModel):
    model_config = ConfigDict(strict=True, frozen=True)


class Introduction(_Message):
    """A lent machine's greeting: its name, and the name and proof of its standing invitation."""

    peer: str = Field(max_length=64)
    loan: str = Field(max_length=8)
    proof: str = Field(pattern=r"^[0-9a-f]{32}$")


class Order(_Message):
    """The host's message.

    Args:
        state: "run" asks the machine to join. "stopped" asks it to leave, whereas with "idle" its run ends by itself.
            "ended" ends the loan.
        session: differs each time that the host starts or resumes a run.
        invitation: to that run.
    """

    state: Literal["idle", "run", "stopped", "ended"] = "idle"
    session: str = Field(default="", max_length=32)
    invitation: str = Field(default="", max_length=8000)


class LenderStatus(_Message):
    """A lent machine's message. `problem` says why it is not in the run of `session`."""

    address: str = Field(default="", max_length=2000)
    session: str = Field(default="", max_length=32)
    problem: str = Field(default="", max_length=PROBLEM_LETTERS)


def is_standing(invitation: Invitation) -> bool:
    return invitation.admits.expires == STANDING and bool(invitation.contacts)


def key_of(contact: Contact) -> bytes:
    return Address.read(contact.address).key


class WithRelay:
    """A `Door` that is `for_relay` towards a `shoal relay`, and `door` towards all others."""

    def __init__(self, door: Door, relay: Contact, for_relay: Door) -> None:
        self._door = door
        self._by_key = {key_of(relay): for_relay}

    def greeting(self, to: bytes) -> bytes:
        return self._by_key.get(to, self._door).greeting(to)

    def admit(self, key: bytes, said: bytes) -> Admitted | Refused:
        return self._by_key.get(key, self._door).admit(key, said)


class Channel[Received: (Order, LenderStatus)]:
    """An endpoint that keeps each peer's latest message. Further arguments are those of `Endpoint`.

    Attributes:
        latest: also of peers that have gone.
    """

    def __init__(self, me: Peer, secret: bytes, door: Door, parse: Callable[[str], Received], **options: Any) -> None:
        self._links = Endpoint(me, secret, door, limits=Limits(payload_bytes=0), **options)
        self._parse = parse
        self._addresses: dict[Peer, str] = {}
        self._heard_at: dict[Peer, float] = {}
        self._sent: dict[Peer, tuple[_Message, float]] = {}
        self.latest: dict[Peer, Received] = {}

    async def __aenter__(self) -> Channel[Received]:
        await self._links.start(on_frame=self._arrived, on_lost=self._lost, on_met=self._met)
        return self

    async def __aexit__(self, *failure: object) -> None:
        await self._links.close(1.0)

    @property
    def address(self) -> str:
        return self._links.address

    def is_connected(self, peer: Peer) -> bool:
        return peer in self._heard_at

    def seek(self, contact: Contact) -> None:
        with suppress(ValueError):  # not an address
            self._links.seek(contact.peer, contact.address)
            self._addresses[contact.peer] = contact.address

    async def repeat(self, peer: Peer, message: _Message) -> None:
        """Send `message` if it is new or due. Dial a peer again that has fallen silent."""
        now = time.monotonic()
        if not self.is_connected(peer):
            return
        if now > self._heard_at[peer] + SILENCE_S:
            self._links.forget(peer)
            self._lost(peer, "")
            if peer in self._addresses:
                self._links.seek(peer, self._addresses[peer])
            return
        previous, sent_at = self._sent.get(peer, (None, now))
        if message != previous or now > sent_at + REPEAT_S:
            self._sent[peer] = message, now
            with suppress(PeerLost, TimeoutError):
                async with asyncio.timeout(REPEAT_S):
                    await self._links.send(peer, Frame(Tag(_KIND, 0, (message.model_dump_json(),))))

    def _met(self, peer: Peer) -> None:
        self._heard_at[peer] = time.monotonic()
        self.latest.pop(peer, None)

    def _lost(self, peer: Peer, why: str) -> None:
        self._heard_at.pop(peer, None)
        self._sent.pop(peer, None)

    def _arrived(self, peer: Peer, frame: Frame) -> None:
        if frame.tag.kind == _KIND:
            with suppress(ValueError, LookupError):  # a peer that sends nothing valid counts as silent
                self.latest[peer] = self._parse(str(frame.tag.part[0]))
                self._heard_at[peer] = time.monotonic()
