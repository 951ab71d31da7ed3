"""What a world is handed to reach the others of an open run, and who decides which callers are let in."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:  # who only reads an invitation need not load torch
    from shoal.core.world import Peer
    from shoal.transport import Frame, OnFrame, OnLost

OnMet = Callable[["Peer"], None]


@dataclass(frozen=True, slots=True, kw_only=True)
class Way:
    """How frames go to a peer, as seen lately.

    Args:
        through: the member that forwards them; None where the connection is direct.
        round_trip_s: None until it was measured.
        sent_bytes_per_s, received_bytes_per_s: over the last seconds, idle ones included.
    """

    through: Peer | None = None
    round_trip_s: float | None = None
    sent_bytes_per_s: float = 0.0
    received_bytes_per_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Admitted:
    """Who holds this key is `peer`."""

    peer: Peer


@dataclass(frozen=True, slots=True)
class Refused:
    """Who holds this key stays outside.

    Args:
        why: for this peer's own log.
        told: what the other is told. Empty for a stranger, who learns nothing.
    """

    why: str
    told: str = ""


class Door(Protocol):
    """Decides who may come in. Keys are the 32 bytes of an Ed25519 public key, and proven before anybody is asked here.

    The caller speaks first. Only if it is admitted does the one who was called say its own greeting, which the caller
    judges in the same way. Both methods are called on the event loop and return at once; what is said is at most
    `GREETING_BYTES` long.
    """

    def greeting(self, to: bytes) -> bytes:
        """What I say first to whoever holds the key `to`."""
        ...

    def admit(self, key: bytes, said: bytes) -> Admitted | Refused:
        """Who is it that holds `key` and has `said` this? `said` is anybody's bytes."""
        ...


GREETING_BYTES = 16 * 1024


class Links(Protocol):
    """Connections to the peers of one run. All calls and callbacks are on one event loop.

    Frames from one peer arrive whole. Those of one priority arrive in the order in which they were sent; a higher
    priority overtakes what is still queued. What was sent over a connection that ended arrives over no later one.
    """

    me: Peer

    @property
    def address(self) -> str:
        """How others reach me: opaque text for `seek`. It changes as more becomes known, so ask for it when you tell
        it."""
        ...

    async def start(self, *, on_frame: OnFrame, on_lost: OnLost, on_met: OnMet) -> None:
        """Let others come in.

        Args:
            on_frame: called with each frame that arrives.
            on_lost: called once for each connection that ends, whoever ended it, with the reason in words; not for one
                that `forget` or `close` has ended.
            on_met: called each time a connection stands, whoever called: before any frame of it, and never twice
                without `on_lost` or `forget` in between.
        """
        ...

    def seek(self, peer: Peer, address: str) -> None:
        """Connect to `peer`, and again whenever that ends, with growing pauses, until `forget`. Asked again, it goes on
        with the newer address."""
        ...

    def forget(self, peer: Peer) -> None:
        """Stop seeking `peer` and end its connection. It may come in again if its door lets it."""
        ...

    async def send(self, peer: Peer, frame: Frame, *, priority: int = 0) -> None:
        """Returns when the frame's tensors may be written again. Higher priorities leave first. Waits while the peer
        does not take what was sent before.

        A cancelled send of a frame that has not begun to leave is withdrawn; of one that has, cancellation waits.

        Raises:
            PeerLost: there is no connection, or it ended.
        """
        ...

    def told(self, peer: Peer) -> str:
        """What a peer that is sought said when it did not let me in; empty if it said nothing."""
        ...

    def heard(self, peer: Peer) -> int:
        """Bytes received from `peer` so far, over all its connections: it grows while a large frame is arriving."""
        ...

    def way(self, peer: Peer) -> Way:
        """How frames go to `peer`.

        Raises:
            PeerLost: there is no connection.
        """
        ...

    async def close(self, grace: float) -> None:
        """Send what is queued, end all connections and leave no thread, socket or port behind.

        Args:
            grace: seconds in which peers may take what was sent to them; 0 ends at once.
        """
        ...
