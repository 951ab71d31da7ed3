"""Encrypted QUIC connections (needs the open extra); workers exchange fresh keys at the rendezvous."""

from __future__ import annotations

import asyncio
import secrets

from shoal.core.world import Peer
from shoal.errors import PeerLost
from shoal.transport._protocol import Meeting, OnFrame, OnLost
from shoal.transport.frame import LIMITS, Frame, Limits
from shoal.transport.peering import Admitted, Refused
from shoal.transport.peering.endpoint import Endpoint
from shoal.transport.peering.keys import public_key


class Iroh:
    """A `Transport` that is also its endpoint's admission control: it admits each key from the rendezvous once.

    Args:
        limits: bounds on the allocation for one received frame.
    """

    def __init__(self, *, limits: Limits = LIMITS) -> None:
        self._limits, self._expected = limits, dict[bytes, Peer]()
        self._links: Endpoint | None = None

    async def start(self, meeting: Meeting, *, on_frame: OnFrame, on_lost: OnLost, pin: bool = False) -> None:
        """See `Transport.start`. In each pair, the peer whose name sorts later dials."""
        meeting.refuse_port_range('run.transport = "iroh"')
        me, secret, connected = meeting.hello.peer, secrets.token_bytes(32), asyncio.Event()
        keys = await meeting.exchange("key", public_key(secret).hex())
        self._expected = {bytes.fromhex(key): peer for peer, key in keys.items() if peer != me}
        if not self._expected:
            return
        listen = "0.0.0.0:0" if ":" in meeting.host else f"{meeting.host}:0"  # IPv6 always gets a port of its own
        links = self._links = Endpoint(me, secret, self, listen=listen, limits=self._limits)

        def met(peer: Peer) -> None:
            self._expected.pop(bytes.fromhex(keys[peer]), None)
            if not self._expected:
                connected.set()

        def lost(peer: Peer, why: str) -> None:
            links.forget(peer)
            on_lost(peer, why)

        await links.start(on_frame=on_frame, on_lost=lost, on_met=met)
        for peer, address in (await meeting.exchange("iroh", links.address)).items():
            if peer < me:
                links.seek(peer, address)
        try:
            await asyncio.wait_for(connected.wait(), meeting.deadline)
        except TimeoutError:
            peer = min(self._expected.values())
            why = f"did not connect within {meeting.deadline:g} s ({links.trouble(peer) or 'no incoming connection'})"
            raise PeerLost(peer, 0, f"{why}; does UDP pass between the machines?") from None

    def greeting(self, to: bytes) -> bytes:
        return b"worker"

    def admit(self, key: bytes, said: bytes) -> Admitted | Refused:
        return Admitted(self._expected[key]) if key in self._expected else Refused("its key is not expected")

    async def send(self, peer: Peer, frame: Frame, *, priority: int = 0) -> None:
        assert self._links is not None
        await self._links.send(peer, frame, priority=priority)

    def heard(self, peer: Peer) -> int:
        return 0 if self._links is None else self._links.heard(peer)

    async def close(self, grace: float) -> None:
        if self._links is not None:
            await self._links.close(grace)


strategy = Iroh
