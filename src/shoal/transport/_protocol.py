"""The `Transport` interface, the handshake message, and the rendezvous interface that transports use."""

from __future__ import annotations

import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from shoal import PROTOCOL
from shoal.core.world import Peer
from shoal.transport.engines import Store
from shoal.transport.frame import Frame

URGENT = 1_000_000
"""Priority of control frames. They overtake all queued payloads, and may overtake one in flight."""

OnFrame = Callable[[Peer, Frame], None]
OnLost = Callable[[Peer, str], None]


@dataclass(frozen=True, slots=True, kw_only=True)
class Hello:
    """A peer's handshake message. `run` is the token of the run, `digest` the digest of the peer's plan."""

    run: str
    peer: Peer
    digest: str = ""
    version: int = PROTOCOL


def refusal(mine: Hello, theirs: Hello) -> str | None:
    """The reason for refusing the peer that sent `theirs`; None if it is compatible."""
    if theirs.run != mine.run:
        return "it belongs to another run"
    if theirs.version != mine.version:
        return f"it uses protocol version {theirs.version}, this peer {mine.version}; install one version of Shoal"
    if theirs.digest != mine.digest:
        return (
            f"it was handed plan {theirs.digest or '(none)'}, this peer plan {mine.digest or '(none)'}; "
            "start all peers from the same job, cluster and version of Shoal"
        )
    return None


class Meeting(Protocol):
    """The rendezvous of one run, which the world passes to its transport."""

    hello: Hello
    peers: tuple[Peer, ...]  # sorted, including this peer
    deadline: float  # seconds for the whole start
    host: str  # the address at which the others reach this machine
    ports: range | None  # those that may be listened on; None for all
    key: bytes  # known only to the peers of this run; for encrypting their connections

    async def exchange(self, topic: str, mine: str) -> dict[Peer, str]:
        """All-gather a string: publish `mine` under `topic` and return every peer's value.

        Raises:
            PeerLost: peers published nothing before the deadline; names all of them.
        """
        ...

    async def engine_store(self, group: Sequence[Peer], host: str) -> Store:
        """A store in which Gloo or NCCL connects `group`, all of whose peers call this. The first hosts it at `host`.

        Raises:
            PeerLost: that peer published no address before the deadline.
        """
        ...

    def listen(self) -> socket.socket:
        """A listening, nonblocking TCP socket at `host`, within the allowed port range.

        Raises:
            UserError: no port of the range is free.
        """
        ...

    def refuse_port_range(self, who: str) -> None:
        """Reject a configured port range, because the component `who` chooses its own ports.

        Raises:
            UserError: a port range is configured.
        """
        ...


class Transport(Protocol):
    """Carries frames between this peer and every other. All calls and callbacks are on one event loop.

    Frames from one peer arrive whole. Those of one priority arrive in the order in which they were sent; a higher
    priority overtakes what is still queued.
    """

    async def start(self, meeting: Meeting, *, on_frame: OnFrame, on_lost: OnLost, pin: bool = False) -> None:
        """Connect to all other peers.

        Args:
            on_frame: called with each frame that arrives.
            on_lost: called with the reason, once per peer whose connection is ended by either side.
            pin: receive into page-locked memory, for asynchronous copies to a GPU.

        Raises:
            PeerLost: a peer could not be reached, or refused; names it and says why.
            UserError: an address or port setting cannot be used.
        """
        ...

    async def send(self, peer: Peer, frame: Frame, *, priority: int = 0) -> None:
        """Returns when the frame's tensors may be written again. Higher priorities leave first.

        Cancellation withdraws a frame that is still queued, and waits for one that is partly sent.

        Raises:
            PeerLost: the connection ended.
        """
        ...

    def heard(self, peer: Peer) -> int:
        """Bytes received from `peer` so far: it grows while a large frame is arriving."""
        ...

    async def close(self, grace: float) -> None:
        """Send what is queued, end all connections and leave no thread, socket or port behind.

        Args:
            grace: seconds for peers to read what was sent and close their side; 0 closes at once.
        """
        ...
