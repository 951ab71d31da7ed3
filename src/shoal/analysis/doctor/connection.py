"""Connects the two ends of a path test as the peers of a `World`, through the transport that trains.

They share no secret, and need no store, since the caller knows the other's address. Their key is public: TLS then costs
what it does in training, but authenticates nobody. So each end bounds what it takes from the other, and keeps the text
of its errors to itself.
"""

from __future__ import annotations

import asyncio
import json
import math
import socket
from collections.abc import Awaitable, Callable
from typing import cast

from shoal.analysis.probe.bandwidth import LARGEST_BYTES
from shoal.analysis.probe.figures import Settings
from shoal.core.world import Peer, World
from shoal.errors import BadMessage, PeerLost
from shoal.transport import Frame, Hello, Limits, Meeting, OnFrame, OnLost
from shoal.transport.streams import Streams
from shoal.worlds import process_addresses
from shoal.worlds.mesh import Mesh
from shoal.worlds.process import take_part

LISTENER, TESTER = "listener", "tester"
NOTE = "doctor-note"
VERSION, CALL_BACK, OUTBOUND, INBOUND = range(4)
"""The numbers of a test's notes and measurements."""
SETTINGS = Settings(seconds=2.0, nbytes=128e6)
CONNECT_SECONDS = 5.0
SILENT_SECONDS = 10.0
TEST_SECONDS = 120.0
MOST_FRAMES, MOST_BYTES = 50_000, 2 * SETTINGS.nbytes
"""What one end may send in a test. The other keeps every message that it has not asked for."""
_FRAME_LIMITS = Limits(header_bytes=4096, payload_bytes=LARGEST_BYTES, tensors=1)

Program = Callable[[World, str, str], Awaitable[None]]
"""Called with the world, and this end's and the other's IP address."""


class Side:
    """The part of a `Meeting` that `Streams` uses, for one of two peers. The peer whose name sorts later dials.

    Args:
        server: the listening socket of the peer that is dialled.
        address: where to dial.
    """

    peers = (LISTENER, TESTER)
    key = b"the public key of shoal doctor.."
    host = ""

    def __init__(self, *, server: socket.socket | None = None, address: tuple[str, int] | None = None) -> None:
        # Every version greets alike, so that a test can name both.
        self.hello = Hello(run="doctor", peer=LISTENER if server else TESTER, version=0)
        self.deadline = math.inf if server else CONNECT_SECONDS
        self._server = server
        self._address = address

    async def exchange(self, topic: str, mine: str) -> dict[Peer, str]:
        return {LISTENER: json.dumps(self._address)}

    def listen(self) -> socket.socket:
        """A socket for the transport to close. `server` stays open for the next caller."""
        return self._server.dup() if self._server else process_addresses.listen("127.0.0.1", None, needed=1)


class _BoundedStreams(Streams):
    """Gives up a peer that sends more than a test needs."""

    def __init__(self) -> None:
        super().__init__(limits=_FRAME_LIMITS)
        self._frames = 0

    async def start(self, meeting: Meeting, *, on_frame: OnFrame, on_lost: OnLost, pin: bool = False) -> None:
        def count(peer: Peer, frame: Frame) -> None:
            self._frames += 1
            if self._frames > MOST_FRAMES or self.heard(peer) > MOST_BYTES:
                on_lost(peer, "sent more than a test needs")
            else:
                on_frame(peer, frame)

        await super().start(meeting, on_frame=count, on_lost=on_lost, pin=pin)

    def hosts(self, peer: Peer) -> list[str]:
        """This end's IP address and that of `peer`."""
        sock = self._connections[peer].wire.socket
        return [address[0].removeprefix("::ffff:") for address in (sock.getsockname(), sock.getpeername())]


async def run_test(side: Side, program: Program) -> None:
    """Connect, and run `program` for at most `TEST_SECONDS`.

    Raises:
        PeerError: the other end could not be reached, failed, was too slow or sent something unusable.
    """
    streams = _BoundedStreams()
    other = TESTER if side.hello.peer == LISTENER else LISTENER

    async def limited(world: World) -> None:
        async with asyncio.timeout(TEST_SECONDS):
            await program(world, *streams.hosts(other))

    links = Mesh(cast(Meeting, side), streams, pin=False)
    try:
        await take_part(limited, links=links, elastic=False, peer_deadline=SILENT_SECONDS, private=True)
    except TimeoutError:
        raise PeerLost(other, 0, f"was not done within {TEST_SECONDS:g} s") from None
    except BrokenPipeError:
        raise  # this end's own output is closed
    except (ArithmeticError, LookupError, OSError, RuntimeError, TypeError, ValueError) as error:
        raise BadMessage(
            other, 0, f"broke off the test or sent an unusable message ({type(error).__name__})"
        ) from error


async def shake_hands(side: Side) -> None:
    """Connect, and hang up.

    Raises:
        PeerLost: the other end could not be reached.
    """
    streams = _BoundedStreams()
    try:
        await streams.start(cast(Meeting, side), on_frame=lambda peer, frame: None, on_lost=lambda peer, why: None)
    finally:
        await streams.close(0.0)


def one_line(said: object) -> str:
    """What the other end has said, made short and safe to print."""
    text = str(said)[:300]
    return text if text.isprintable() else repr(text)
