"""The transport of a survey, which tells all peers which pairs of machines cannot connect.

Only the peer that dials learns why a connection failed, and its output may be on a machine that nobody watches.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from itertools import chain

from shoal.core.world import Peer
from shoal.errors import PeerLost
from shoal.transport.streams import Streams
from shoal.utils.text import plural

TRANSPORT = f"{__name__}:PairReportingStreams"
CALL_SECONDS = 20.0
"""Time limit of one connection. All peers are listening by then, so it need not cover a late start."""
MOST_LISTED = 5


class PairReportingStreams(Streams):
    """Connects the same pairs as training does, and raises one `PeerLost` on every peer if any of them fails."""

    async def _call_all(self, addresses: Mapping[Peer, tuple[str, int]]) -> None:
        own = await asyncio.gather(*(self._failure(peer, address) for peer, address in addresses.items()))
        published = await self._meeting.exchange("failed calls", json.dumps([*filter(None, own)]))
        failures = [*chain.from_iterable(map(json.loads, published.values()))]
        if not failures:
            return
        (caller, peer, why), *others = failures
        pairs = [f"{source} to {target!r}" for source, target, _ in others[:MOST_LISTED]]
        rest = ["…"] if len(others) > MOST_LISTED else []
        also = f"; {plural(len(others), 'more pair')} failed: {', '.join(pairs + rest)}" if others else ""
        raise PeerLost(peer, 0, f"from {caller}, it {why}{also}")

    async def _failure(self, peer: Peer, address: tuple[str, int]) -> tuple[str, Peer, str] | None:
        """Connect to `peer`. If that fails, returns this peer with its address, `peer` and the reason."""
        try:
            await self._call(peer, *address, within=CALL_SECONDS)
        except PeerLost as error:
            return f"{self._meeting.hello.peer!r} ({self._meeting.host})", peer, error.why
        return None
