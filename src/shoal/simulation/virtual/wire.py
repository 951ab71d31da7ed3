"""What connections between homes carry besides the bytes that a protocol counts: headers, packets and heartbeats.

A simulation leaves them out unless it is given a `Wire`. On links that are scaled down with a miniature model, they
would be out of proportion.
"""

from __future__ import annotations

import math
import zlib
from collections import Counter, defaultdict

from shoal.core.world import Message, Payload, Peer
from shoal.worlds.process_peers import HEARTBEATS

FRAME_BYTES = 110
"""The prefix and the header of a frame, without the kind and the part of its tag."""
PACKET_BYTES = 1200
PACKET_OVERHEAD_BYTES = 105
"""Assumed: IP, UDP and QUIC take 65 bytes of a packet, and an acknowledgement of 80 follows every second one. The
sender is charged for both, since members receive about as much as they send."""
HEARTBEAT = "heartbeat"
HEARTBEAT_BYTES = 75 + PACKET_OVERHEAD_BYTES
ADDRESS_BYTES = 130
"""A key, two endpoints and a relay."""


class Wire:
    """Makes the links of a simulation those of a hosted run. Members must measure their bandwidths and pass on their
    addresses, and their uplinks are charged for everything that they send.

    Heartbeats are not simulated one by one. Their bytes are added to their sender's next message.

    Args:
        peer_deadline: that of the run, which sets the rate of heartbeats.
    """

    def __init__(self, peer_deadline: float) -> None:
        self._interval_s = peer_deadline / HEARTBEATS
        self.uploads = defaultdict[Peer, Counter[str]](Counter)
        """Peer → kind of message → bytes so far."""
        self._sent_at: dict[Peer, float] = {}

    def charge(self, message: Message, now: float, *, connections: int) -> int:
        """The bytes that `message` takes of the uplink of its sender, which has so many `connections`."""
        tag = message.tag
        sender = message.source
        framed = FRAME_BYTES + len(tag.kind) + len(str(tag.part)) + _body_bytes(message.body)
        nbytes = framed + PACKET_OVERHEAD_BYTES * math.ceil(framed / PACKET_BYTES)
        beats = int(now / self._interval_s) - int(self._sent_at[sender] / self._interval_s)
        self._sent_at[sender] = now
        uploads = self.uploads[sender]
        uploads[tag.kind] += nbytes
        uploads[HEARTBEAT] += beats * connections * HEARTBEAT_BYTES
        return nbytes + beats * connections * HEARTBEAT_BYTES

    def start(self, peer: Peer, now: float) -> str:
        """`peer` is launched. Returns its address."""
        self._sent_at[peer] = now
        return peer.ljust(ADDRESS_BYTES, ".")


def _body_bytes(body: Payload) -> int:
    """Also of a message that `Payload.nbytes` does not count. In timing mode, its codec holds an object's text."""
    if body.nbytes:
        return body.nbytes
    if body.tensors:
        return sum(tensor.nbytes for tensor in body.tensors)
    return len(zlib.compress(body.codec.encode())) if body.codec.startswith("{") else len(body.codec)
