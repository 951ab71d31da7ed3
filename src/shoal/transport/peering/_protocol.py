"""The interfaces for the connections of an elastic run and for their admission control."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:  # parsing an invitation must not load torch
    from shoal.core.world import Peer
    from shoal.transport import Frame, OnFrame, OnLost

OnMet = Callable[["Peer"], None]


@dataclass(frozen=True, slots=True, kw_only=True)
class Way:
    """The current network path to a peer.

    Args:
        through: the member that forwards the traffic; None for a direct connection.
        relay: URL of the iroh relay that carries the traffic, while there is no other path.
        public_relay: whether iroh's makers run that relay. It must carry no model weights.
        loss: the share of the recently sent packets that were lost; None until enough have been sent.
        round_trip_s: None until it has been measured.
        sent_bytes_per_s, received_bytes_per_s: averages over the last seconds, including idle time.
    """

    through: Peer | None = None
    relay: str | None = None
    public_relay: bool = False
    loss: float | None = None
    round_trip_s: float | None = None
    sent_bytes_per_s: float = 0.0
    received_bytes_per_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Traffic:
    """Bytes of whole packets, as an internet provider counts them."""

    sent_bytes: int = 0
    received_bytes: int = 0

    def __add__(self, other: Traffic) -> Traffic:
        return Traffic(self.sent_bytes + other.sent_bytes, self.received_bytes + other.received_bytes)


@dataclass(frozen=True, slots=True)
class Admitted:
    """The key is admitted, under the name `peer`."""

    peer: Peer


@dataclass(frozen=True, slots=True)
class Refused:
    """The key is refused.

    Args:
        why: the reason, for the local log.
        told: the reason sent to the remote end. Empty for an unknown client, which must learn nothing.
    """

    why: str
    told: str = ""


class Door(Protocol):
    """Admission control. Keys are 32-byte Ed25519 public keys, already authenticated when these methods are called.

    The dialling side sends its greeting first. Only if it is admitted does the accepting side send its own, which is
    checked in the same way. Both methods run on the event loop and must not block. A greeting is at most
    `GREETING_BYTES` long.
    """

    def greeting(self, to: bytes) -> bytes:
        """This peer's greeting for the holder of the key `to`."""
        ...

    def admit(self, key: bytes, said: bytes) -> Admitted | Refused:
        """Admit or refuse the holder of `key`, whose greeting is `said`. The greeting is untrusted input."""
        ...


GREETING_BYTES = 16 * 1024


class Links(Protocol):
    """Connections to the peers of one run. All calls and callbacks are on one event loop.

    Frames from one peer arrive whole. Those of one priority arrive in the order in which they were sent; a higher
    priority overtakes what is still queued. Frames of a closed connection never arrive over a later one.
    """

    me: Peer

    @property
    def address(self) -> str:
        """This peer's address, an opaque string for `seek`. It changes as endpoints are discovered; do not cache it."""
        ...

    async def start(self, *, on_frame: OnFrame, on_lost: OnLost, on_met: OnMet) -> None:
        """Start accepting connections.

        Args:
            on_frame: called with each frame that arrives.
            on_lost: called with the reason, once per connection that ends, unless `forget` or `close` ended it.
            on_met: called for each new connection in either direction, before its first frame, and never twice for a
                peer without `on_lost` or `forget` in between.
        """
        ...

    def seek(self, peer: Peer, address: str) -> None:
        """Connect to `peer` and reconnect with back-off until `forget`. A repeated call updates the address."""
        ...

    def forget(self, peer: Peer) -> None:
        """Stop dialling `peer` and close its connection. It may reconnect if admission control allows it."""
        ...

    async def send(self, peer: Peer, frame: Frame, *, priority: int = 0) -> None:
        """Returns when the frame's tensors may be written again. Higher priorities leave first. Waits under
        back-pressure.

        Cancellation withdraws a frame that is still queued, and waits for one that is partly sent.

        Raises:
            PeerLost: there is no connection, or it ended.
        """
        ...

    def told(self, peer: Peer) -> str:
        """The reason that a dialled peer gave for refusing this one; empty if it gave none."""
        ...

    def heard(self, peer: Peer) -> int:
        """Bytes received from `peer` so far, over all its connections: it grows while a large frame is arriving.

        It also grows a little with any packet, as a sign of life.
        """
        ...

    def way(self, peer: Peer) -> Way:
        """The current path to `peer`.

        Raises:
            PeerLost: there is no connection.
        """
        ...

    async def close(self, grace: float) -> None:
        """Send what is queued, end all connections and leave no thread, socket or port behind.

        Args:
            grace: seconds for peers to read what was sent; 0 closes at once.
        """
        ...
