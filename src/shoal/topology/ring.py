"""One ring neighbour per step, alternating sides: the fewest links, and the slowest consensus.

Pairs average with weight 1/2. For even n they are (0,1)(2,3)…, then (n-1,0)(1,2)…, and the consensus error shrinks by
|cos(2π/n)| every two steps, so n = 4 is exact. For odd n, worker t mod n is idle at step t and the period is n. Time to
consensus grows with n², so from about eight workers on prefer an exponential topology.

Source: Wang et al., From Promise to Practice (ICLR 2025), for even n; the odd case is Shoal's.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from shoal.topology._partition import Partition, place
from shoal.topology._protocol import Peer


class Ring(Partition):
    def period(self, peers: Sequence[Peer], island: Mapping[Peer, int]) -> int:
        n = len(peers)
        return n if n % 2 else min(2, n // 2)

    def group(self, peers: Sequence[Peer], island: Mapping[Peer, int], t: int, me: Peer) -> Sequence[Peer]:
        n, i = len(peers), place(peers, me)
        first = t % n + 1 if n % 2 else t % 2  # where the first pair begins
        behind = (i - first) % n
        if n % 2 and behind == n - 1:  # the peer just before the first pair, and so the idle one
            return (me,)
        other = peers[(i - 1 if behind % 2 else i + 1) % n]
        return (me, other) if me < other else (other, me)


strategy = Ring
