"""How far the workers' parameters have spread over a topology, on which each exchange takes them one hop further."""

from __future__ import annotations

from shoal.core.world import Owners, Peer
from shoal.topology import Topology


def reach(topology: Topology, owners: Owners, me: Peer, exchanges: int) -> dict[Peer, int]:
    """Owner → its exchanges up to the last one whose message has affected `me`, which has completed `exchanges`."""
    reached = {me: exchanges}
    horizon = len(owners.peers) * topology.period(owners.peers, owners.island)  # enough for any path
    for number in reversed(range(max(0, exchanges - horizon), exchanges)):
        if len(reached) == len(owners.peers):
            break
        for peer in [*reached]:
            for source in topology.takes(owners.peers, owners.island, number, peer):
                reached.setdefault(source, number + 1)
    return dict.fromkeys(owners.peers, 0) | reached
