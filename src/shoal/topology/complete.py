"""All workers average together at every step: exact consensus, at the cost of global communication.

Gossip over this graph still differs from all-reduce, because each gradient is taken at the worker's own parameters.
Use it on one fast network, or as a baseline for other topologies.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from shoal.topology._partition import Partition
from shoal.topology._protocol import Peer


class Complete(Partition):
    fixed = True

    def period(self, peers: Sequence[Peer], island: Mapping[Peer, int]) -> int:
        return 1

    def group(self, peers: Sequence[Peer], island: Mapping[Peer, int], t: int, me: Peer) -> Sequence[Peer]:
        return peers


strategy = Complete
